"""Sends requests to the servers that the flags specify."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from kvorum._cli.ctl.printer import check_output_format, print_response
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, EXIT_BAD_CONNECTION, CommandError
from kvorum._common.password_files import read_password_line
from kvorum.client.blocking.transport import Transport
from kvorum.client.plan import Endpoint
from kvorum.client.session import SharedConnectionState
from kvorum.client.settings import ClientSettings, parse_endpoint, parse_login

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum._wire.net.tls_credentials import TlsCredentials
    from kvorum._wire.net.urls import URL
    from kvorum.client.rpc_methods import RpcMethod

M = TypeVar("M")

_MAX_REQUEST_BYTES: Final = 2 << 20
_MAX_RESPONSE_BYTES: Final = (1 << 31) - 1
"""etcdctl's limits, in bytes."""
_MIN_PING_INTERVAL_SECONDS: Final = 6.0
"""The minimum interval between pings, in seconds. etcd closes connections that ping more often than
every 5 s."""


class Connection:
    """Sends requests to the servers that the flags specify, and blocks until they respond. Raises
    the client's errors.

    Commands that etcdctl does not have can pass ``limits_requests=False`` to drop its default limit
    for requests, so that they can write back every value that the servers accept.
    """

    def __init__(self, invocation: Invocation, *, limits_requests: bool = True) -> None:
        self.timeout: float = invocation["command-timeout"]
        self.tls = TlsFlags.from_invocation(invocation)
        self.endpoints: list[str] = list(invocation["endpoints"])
        self.session = SharedConnectionState(
            make_client_settings(invocation, self.endpoints, self.tls)
        )
        self._transport = Transport(self.session)
        default_limit = _MAX_REQUEST_BYTES if limits_requests else sys.maxsize
        self._max_request_bytes: int = invocation["max-request-bytes"] or default_limit
        self._max_response_bytes: int = invocation["max-recv-bytes"] or _MAX_RESPONSE_BYTES

    def request(
        self,
        method: RpcMethod[M],
        request: Message,
        *,
        endpoint: Endpoint | None = None,
        allow_no_leader: bool = False,
    ) -> M:
        """Send a request to ``endpoint``, or else to any server, and return the response."""
        size = request.ByteSize()
        if size > self._max_request_bytes:
            raise _make_too_large_error(
                f"trying to send message larger than max ({size} vs. {self._max_request_bytes})"
            )
        operation = self.session.call(
            method, request, self.timeout, at=endpoint, leaderless=allow_no_leader
        )
        response = self._transport.run(operation)
        # A negative limit means no limit, and no message can exceed the default. Finding the size
        # takes longer than parsing the response.
        if not 0 <= self._max_response_bytes < _MAX_RESPONSE_BYTES:
            return response
        size = response.ByteSize()  # type: ignore[attr-defined]
        if size > self._max_response_bytes:
            text = f"grpc: received message larger than max ({size} vs. {self._max_response_bytes})"
            is_write = method.writes or not method.retryable
            raise _make_too_large_error(f"{text}. The request was executed" if is_write else text)
        return response

    def make_endpoint(self, address: str) -> Endpoint:
        """Return the endpoint for an address in the format that ``--endpoints`` accepts."""
        return Endpoint(parse_endpoint_url(address, self.tls), is_configured=True)


def _make_too_large_error(text: str) -> CommandError:
    return CommandError(f"rpc error: code = ResourceExhausted desc = {text}")


class TlsFlags(NamedTuple):
    """The values of the TLS flags."""

    cacert: str
    cert: str
    key: str
    insecure_transport: bool
    """Whether to connect without TLS if the address has no scheme and no certificates are given."""
    skip_verify: bool

    @classmethod
    def from_invocation(cls, invocation: Invocation, prefix: str = "") -> TlsFlags:
        """Read the flags. ``prefix`` is ``dest-`` for a mirror's destination cluster."""
        return cls(
            invocation[f"{prefix}cacert"],
            invocation[f"{prefix}cert"],
            invocation[f"{prefix}key"],
            invocation[f"{prefix}insecure-transport"],
            invocation["insecure-skip-tls-verify"],
        )

    @property
    def is_enabled(self) -> bool:
        return (
            bool(self.cacert or self.cert or self.key)
            or self.skip_verify
            or not self.insecure_transport
        )

    def load_credentials(self) -> TlsCredentials:
        from kvorum._wire.net.tls.config import TlsConfig
        from kvorum._wire.net.tls_credentials import TlsCredentials

        policy = TlsConfig(
            ca_file=self.cacert,
            cert_file=self.cert,
            key_file=self.key,
            verify_peer=not self.skip_verify,
        )
        try:
            return TlsCredentials(policy)
        except ValueError as error:
            raise CommandError(str(error), EXIT_BAD_ARGS) from None


def make_client_settings(
    invocation: Invocation, endpoints: list[str], tls: TlsFlags, prefix: str = ""
) -> ClientSettings:
    """Return the client's settings for these flags. ``prefix`` is ``dest-`` for the user of a
    mirror's destination cluster."""
    if bool(tls.cert) != bool(tls.key):
        raise CommandError(
            f"KeyFile and CertFile must both be present[key: {tls.key}, cert: {tls.cert}]",
            EXIT_BAD_ARGS,
        )
    if not prefix and invocation["discovery-srv"]:
        from kvorum._cli.ctl.srv_discovery import discover_srv_endpoints

        # Change the list in place, because it is also `Connection.endpoints`.
        endpoints[:] = discover_srv_endpoints(invocation)
    urls = tuple(dict.fromkeys(parse_endpoint_url(address, tls) for address in endpoints))
    if not urls:
        raise CommandError("etcdclient: no available endpoints", EXIT_BAD_CONNECTION)
    # A token replaces the user and the password.
    token = "" if prefix else invocation["auth-jwt-token"]
    user, password = ("", "") if token else _get_user_and_password(invocation, prefix)
    return ClientSettings(
        urls,
        user,
        password,
        tls.load_credentials() if tls.is_enabled or any(url.is_tls for url in urls) else None,
        invocation["command-timeout"],
        token,
        connect_timeout=invocation["dial-timeout"] or invocation["command-timeout"],
        keepalive=(
            max(invocation["keepalive-time"], _MIN_PING_INTERVAL_SECONDS),
            invocation["keepalive-timeout"],
        ),
        # As in etcdctl, only the given endpoints are used.
        discover_endpoints=False,
    )


def parse_endpoint_url(address: str, tls: TlsFlags) -> URL:
    try:
        return parse_endpoint(address, secure=tls.is_enabled)
    except ValueError as error:
        # etcdctl accepts such an address, and then fails to connect.
        raise CommandError(str(error)) from None


def _get_user_and_password(invocation: Invocation, prefix: str) -> tuple[str, str]:
    user, password = parse_login(invocation[f"{prefix}user"], invocation[f"{prefix}password"])
    if user and password is None:
        password = prompt_password("Destination Password: " if prefix else "Password: ")
    return user, password or ""


def prompt_password(prompt: str) -> str:
    """Read a line from standard input. A terminal does not show what is typed."""
    sys.stdout.write(prompt)
    sys.stdout.flush()
    if not sys.stdin.isatty():
        line = read_password_line()
    else:
        import termios

        terminal = sys.stdin.fileno()
        original = termios.tcgetattr(terminal)
        no_echo = [*original[:3], original[3] & ~termios.ECHO, *original[4:]]
        termios.tcsetattr(terminal, termios.TCSADRAIN, no_echo)
        try:
            line = read_password_line()
        finally:
            termios.tcsetattr(terminal, termios.TCSADRAIN, original)
    sys.stdout.write("\n")
    return line


def encode_arg(arg: str) -> bytes:
    """Return the original bytes of a command line argument."""
    return os.fsencode(arg)


def send_and_print(
    invocation: Invocation, method: RpcMethod[Any], request: Message, text: str
) -> int:
    """Send a request and print the response. ``text`` is the output in the simple format. Return
    the exit code 0. Raises `CommandError` for an unknown format before anything is sent."""
    check_output_format(invocation)
    response = Connection(invocation).request(method, request)
    return print_response(invocation, response, lambda: text)


def require_args(invocation: Invocation, min_count: int, max_count: int, text: str) -> list[str]:
    """Return the positional arguments. Raises `CommandError` with ``text`` if there are too few or
    too many."""
    if not min_count <= len(invocation.args) <= max_count:
        raise CommandError(text, EXIT_BAD_ARGS)
    return invocation.args
