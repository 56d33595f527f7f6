"""``kvorumctl ui``: serves a member's dashboard on 127.0.0.1, with the command's own login.

As in Jupyter, the link contains a secret. It stays in the path, which the page's relative requests
inherit. A cookie would not do, because browsers send it to every port of a host, and so to the
servers of other users. The port cannot be chosen, because another user could take a known port
between two runs, and leave a service worker in the browser that reads the next link.
"""

from __future__ import annotations

import asyncio
import errno
import hmac
import json
import os
import secrets
import signal
import sys
import tempfile
import webbrowser
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Final
from urllib.parse import quote

import httptools

from kvorum._cli.ctl.connection import Connection, require_args
from kvorum._cli.ctl.insight_client import VISIT, override_flags
from kvorum._cli.ctl.local_member_defaults import OTHER_MEMBERS_KEY, check_local_store_runs
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_CONNECTION, CommandError
from kvorum._common import errors
from kvorum._common.member_env_file import DIR_ENV_VAR
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.urls import URL
from kvorum._wire.pb import etcdserverpb, insightpb
from kvorum.client.errors import Error, InvalidRequest, Unavailable
from kvorum.client.rpc_methods import AUTHENTICATE

HOST: Final = "127.0.0.1"
HEAD_TIMEOUT_SECONDS: Final = 10.0
"""How long a connection may stay open before it has shown the secret."""
_PORTS: Final = range(10081, 65536)
"""Browsers refuse some ports below these."""
_MAX_PORT_ATTEMPTS: Final = 5
_END_OF_HEAD: Final = b"\r\n\r\n"
_FORWARDED_PATHS: Final = (b"/ui/", b"/v3/")
_FORWARDED_HEADERS: Final = frozenset(
    b"accept-encoding authorization content-length content-type if-none-match upgrade"
    b" sec-websocket-key sec-websocket-protocol sec-websocket-version".split()
)
_TOKEN_FAILURES: Final = (b"HTTP/1.1 400", b"HTTP/1.1 401")
"""The responses to a token that has expired, or is older than a change of permissions. The request
has had no effect."""

_PROXY_HEADER: Final = b"\r\nKvorum-Proxy: running"
_LAST_PROXY_HEADER: Final = b"\r\nKvorum-Proxy: ending"
"""With these, the page can tell the end of this command from a member's failure."""
_STORE_STOPPED_HEADER: Final = b"\r\nKvorum-Proxy: store-stopped"
"""A local store stops with its last program, which is no failure."""

_Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class _Request:
    """The head of an HTTP request. Raises httptools.HttpParserError."""

    def __init__(self, head: bytes) -> None:
        self.path = self.body = b""
        self.headers: dict[bytes, bytes] = {}
        parser = httptools.HttpRequestParser(self)
        with suppress(httptools.HttpParserUpgrade):
            parser.feed_data(head)
        self.method = parser.get_method()

    def on_url(self, part: bytes) -> None:
        self.path += part

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers[name.lower()] = value

    def encode(self, host: str, token: str) -> bytes:
        """Return the request for a member. It is the only one on its connection, so the response
        can be copied without parsing it."""
        headers = {name: self.headers[name] for name in _FORWARDED_HEADERS & self.headers.keys()}
        headers[b"host"] = host.encode()
        headers[b"connection"] = b"upgrade" if b"upgrade" in headers else b"close"
        if token:
            # The page only has a token if it has asked for a login, because this one has expired.
            headers.setdefault(b"authorization", token.encode())
        lines = [b"%b %b HTTP/1.1" % (self.method, self.path), *map(b": ".join, headers.items())]
        return b"\r\n".join(lines) + _END_OF_HEAD + self.body


class _Upstream:
    """The members that the flags specify, and the login for them."""

    def __init__(self, invocation: Invocation) -> None:
        connection = Connection(invocation)
        self._settings = connection.session.settings
        self._anonymous = Connection(override_flags(invocation, user=""))
        self._names = [*connection.endpoints, *invocation.explicit_flags.get(OTHER_MEMBERS_KEY, ())]
        uses_directory = OTHER_MEMBERS_KEY in invocation.explicit_flags
        self._directory = os.environ.get(DIR_ENV_VAR) if uses_directory else None
        # These credentials offer no HTTP/2, unlike those that a connection has used.
        tls = connection.tls.load_credentials() if self._settings.credentials else None
        self._dialer = Dialer(tls)
        self._token = self._settings.token
        self._is_guest = False
        self._login_lock = asyncio.Lock()

    async def send(self, request: _Request) -> tuple[bytes, _Streams]:
        """Return the head of the first response, and the connection with the rest of it. Raises the
        client's errors."""
        failure = Unavailable("there are no endpoints")
        for name in list(self._names):
            try:
                return await self._send_with_login(request, name)
            except (OSError, EOFError, asyncio.LimitOverrunError, Unavailable) as error:
                failure = Unavailable(f"cannot reach {name}: {str(error) or 'no response in time'}")
                self._names.sort(key=name.__eq__)  # try it last from now on
                # A write may have taken effect. The page repeats its reads by itself.
                if request.method != b"GET":
                    break
        raise failure

    def explain_unavailable(self, error: Unavailable) -> tuple[str, bytes]:
        """Return the text and the header line that tell the page why there is no response."""
        try:
            if self._directory:
                check_local_store_runs(self._directory, EXIT_BAD_CONNECTION)
        except CommandError as stopped:
            reason = str(stopped)
            return f"{reason[:1].upper()}{reason[1:]}.", _STORE_STOPPED_HEADER
        advice = "If the cluster has other members by now, run kvorumctl ui again."
        return f"{error.message.removesuffix('.')}.\n{advice}", _PROXY_HEADER

    def describe_login(self) -> bytes:
        """Return the header lines that tell the page who is logged in."""
        if not self._settings.user:
            return b""
        name = "Kvorum-Guest" if self._is_guest else "Kvorum-User"
        return f"\r\n{name}: {quote(self._settings.user)}".encode()

    async def _send_with_login(self, request: _Request, name: str) -> tuple[bytes, _Streams]:
        url, token = self._anonymous.make_endpoint(name).url, self._token
        head, streams = await self._send_once(request, url, token)
        if not (self._settings.user and head.startswith(_TOKEN_FAILURES)):
            return head, streams
        streams[1].close()
        async with self._login_lock:
            if self._token == token:
                self._token, self._is_guest = await asyncio.to_thread(self._log_in, name)
        return await self._send_once(request, url, self._token)

    async def _send_once(self, request: _Request, url: URL, token: str) -> tuple[bytes, _Streams]:
        reader = asyncio.StreamReader()
        writers: list[asyncio.StreamWriter] = []
        async with asyncio.timeout(self._settings.connect_timeout):
            await self._dialer.connect(
                url,
                lambda: asyncio.StreamReaderProtocol(reader, lambda _, new: writers.append(new)),
            )
        (writer,) = writers
        try:
            writer.write(request.encode("localhost" if url.is_unix else url.netloc, token))
            async with asyncio.timeout(self._anonymous.timeout):
                return await reader.readuntil(_END_OF_HEAD), (reader, writer)
        except BaseException:
            writer.close()
            raise

    def _log_in(self, name: str) -> tuple[str, bool]:
        """Return a token from a member, and whether it is a guest's. Without a majority, a guest
        can see the state of the cluster. Blocks, and raises the client's errors."""
        login = {"name": self._settings.user, "password": self._settings.password}
        call = partial(self._anonymous.request, endpoint=self._anonymous.make_endpoint(name))
        with suppress(InvalidRequest):  # a normal login works
            return call(VISIT, insightpb.VisitRequest(**login)).token, True
        try:
            return call(AUTHENTICATE, etcdserverpb.AuthenticateRequest(**login)).token, False
        except Unavailable:  # the majority may just have been lost
            return call(VISIT, insightpb.VisitRequest(**login)).token, True
        except InvalidRequest as error:
            if error.message != errors.AuthNotEnabled.message:
                raise
            return "", False


class _Proxy:
    """Forwards the requests that have the secret."""

    def __init__(self, upstream: _Upstream) -> None:
        self._upstream = upstream
        self.prefix = f"/{secrets.token_urlsafe(24)}".encode()
        self.stopped = asyncio.Event()
        self.failure: Error | None = None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        failures = OSError, EOFError, asyncio.LimitOverrunError, httptools.HttpParserError
        with closing(writer), suppress(*failures):
            async with asyncio.timeout(HEAD_TIMEOUT_SECONDS):
                request = _Request(await reader.readuntil(_END_OF_HEAD))
            if not self._is_allowed(request, writer.get_extra_info("sockname")[1]):
                _write_error(
                    writer, "403 Forbidden", "Open the link that kvorumctl ui has printed."
                )
                return
            request.path = request.path.removeprefix(self.prefix)
            request.body = await reader.readexactly(int(request.headers.get(b"content-length", 0)))
            try:
                head, member = await self._upstream.send(request)
            except Unavailable as error:
                _write_error(writer, "502 Bad Gateway", *self._upstream.explain_unavailable(error))
                return
            except Error as error:
                is_fatal = error.message == errors.AuthFailed.message  # the password has changed
                header = _LAST_PROXY_HEADER if is_fatal else _PROXY_HEADER
                _write_error(writer, "502 Bad Gateway", error.message, header)
                if is_fatal:
                    self.failure = error
                    self.stopped.set()
                return
            login = self._upstream.describe_login()
            writer.write(head.removesuffix(_END_OF_HEAD) + _PROXY_HEADER + login + _END_OF_HEAD)
            with closing(member[1]):
                await _copy_both_ways((reader, writer), member)

    def _is_allowed(self, request: _Request, port: int) -> bool:
        """The checks of the host and the origin keep out other web pages even if they have the
        link."""
        host, size = request.headers.get(b"host", b""), len(self.prefix)
        return (
            hmac.compare_digest(request.path[:size], self.prefix)
            and request.path[size:].startswith(_FORWARDED_PATHS)
            and host.decode("latin-1") in (f"{HOST}:{port}", f"localhost:{port}")
            and request.headers.get(b"origin") in (None, b"http://" + host)
        )


def _write_error(writer: asyncio.StreamWriter, status: str, text: str, header: bytes = b"") -> None:
    head = f"HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close"
    writer.write(head.encode() + header + _END_OF_HEAD + f"{text}\n".encode())


async def _copy_both_ways(browser: _Streams, member: _Streams) -> None:
    """Copy until either side closes its connection."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # uvloop raises RuntimeError for writes to a closed connection.
        with suppress(OSError, RuntimeError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()
        writer.close()

    await asyncio.gather(copy(browser[0], member[1]), copy(member[0], browser[1]))


def _open_browser(link: str, directory: str) -> None:
    """Open the link through a private file, because every user can see a command's arguments."""
    # Without a display, Python would start a text browser in this terminal.
    has_display = any(map(os.environ.get, ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")))
    if has_display or sys.platform != "linux":
        page = Path(directory, "kvorum.html")
        page.write_text(f'<!doctype html><meta http-equiv="refresh" content="0; url={link}">')
        # Some browsers return only when they are closed.
        Thread(target=webbrowser.open, args=(page.as_uri(),), daemon=True).start()


async def _check_dashboard(upstream: _Upstream) -> None:
    """Raise an error now if the browser would show one, such as a wrong password."""
    for method, path in (("GET", "/ui/"), ("POST", "/v3/insight/members")):
        request = _Request(f"{method} {path} HTTP/1.1\r\n\r\n".encode())
        head, (reader, writer) = await upstream.send(request)
        with closing(writer):
            if head.startswith(b"HTTP/1.1 404"):
                problem = "this member has no dashboard: it runs etcd, or was started with --ui=off"
                raise CommandError(problem, EXIT_BAD_CONNECTION)
            if head.startswith(_TOKEN_FAILURES):
                problem = (await reader.read()).decode(errors="replace").strip()
                with suppress(ValueError, KeyError):
                    problem = json.loads(problem)["message"]
                if problem != errors.UserEmpty.message:  # the page then asks for a login
                    raise CommandError(f"cannot use the dashboard: {problem}", EXIT_BAD_CONNECTION)


async def _listen_on_random_port(proxy: _Proxy) -> asyncio.Server:
    """The kernel would choose among the free ports, and any user can take all but one."""
    for _ in range(_MAX_PORT_ATTEMPTS):
        try:
            return await asyncio.start_server(proxy.serve, HOST, secrets.choice(_PORTS))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise CommandError(
        f"{_MAX_PORT_ATTEMPTS} random ports of {HOST} are all in use. Another user may be trying to"
        " choose the dashboard's address: see `ss -tanp`"
    )


async def _serve(invocation: Invocation, directory: str) -> None:
    upstream = _Upstream(invocation)
    await _check_dashboard(upstream)
    proxy = _Proxy(upstream)
    server = await _listen_on_random_port(proxy)
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            asyncio.get_running_loop().add_signal_handler(number, proxy.stopped.set)
    link = f"http://{HOST}:{server.sockets[0].getsockname()[1]}{proxy.prefix.decode()}/ui/"
    print(link, flush=True)
    print("Keep this link private. It works until you press Ctrl-C.", file=sys.stderr)
    if not invocation["no-browser"]:
        _open_browser(link, directory)
    with closing(server):
        await proxy.stopped.wait()
    if proxy.failure:
        raise proxy.failure


def run_ui(invocation: Invocation) -> int:
    require_args(invocation, 0, 0, "ui takes no arguments")
    with tempfile.TemporaryDirectory(prefix="kvorumctl-") as directory, suppress(KeyboardInterrupt):
        asyncio.run(_serve(invocation, directory))
    return 0
