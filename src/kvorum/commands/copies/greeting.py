"""How copies tell each other their state: one line of JSON in each direction, over TLS. Both sides
present a certificate of the cluster's CA, which proves that they know the secret."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from kvorum.commands.copies.addresses import MOST_COPIES, PORTS, place_of, url_of
from kvorum.commands.copies.agreement import Charter, CopyStage, CopyState, Greeting, Greetings
from kvorum.commands.up.authority import issue
from kvorum.commands.up.certificates import authority_of
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import Home, write
from kvorum.common.net.accepting import BACKLOG, has_spare_files
from kvorum.common.net.credentials import Credentials
from kvorum.common.net.tls.acceptor import Acceptor
from kvorum.common.net.tls.rules import BadCredentials, Rules

_SECONDS: Final = 1.0
"""How long each step of an exchange may take."""
_MOST_BYTES: Final = 1 << 16
"""The maximum length of a greeting. A charter for `MOST_COPIES` long host names has 25 KB."""
_SPARE_FILES: Final = 200
"""File descriptors that callers must leave for the member, which runs in the same process."""
_SERVER_NAME: Final = "localhost"
"""The name in every copy's certificate. The greeting contains the address."""
_RECENT: Final = 3.0
"""How long a spare counts as running after its last call, in seconds. It calls every second."""
_CERTIFICATE_USE: Final = 86400.0
"""Seconds after which a new certificate is issued, long before the old one expires."""
_RENEWAL_CHECK: Final = 1.0


class Greeter:
    """Answers the other copies with the result of ``own``, and asks them. Raises Trouble if the
    port is not available."""

    def __init__(self, home: Home, own: Callable[[], Greeting]) -> None:
        self._home = home
        self._own = own
        self._lock = threading.Lock()
        path = os.path.join(os.path.dirname(home.certificate), "greeting.pem")
        self._rules = Rules(path, path, home.authority, min_version="TLS1.3")
        self._issue()
        self._calling = Credentials(self._rules)
        self._answering = Credentials(self._rules, accepting=True)
        self._spares: dict[str, tuple[float, Greeting]] = {}
        """When each spare of this cluster last called, and its greeting."""
        self._pool = ThreadPoolExecutor(MOST_COPIES, "greet")
        serving = self._serve(_listen(own().address))
        threading.Thread(target=asyncio.run, args=(serving,), name="greet", daemon=True).start()

    def greet(self, addresses: Iterable[str]) -> Greetings:
        """Exchange greetings with these copies, all at once."""
        others = sorted(set(addresses) - {self._own().address})
        return dict(zip(others, self._pool.map(self._greet, others), strict=True))

    def spares(self) -> dict[str, Greeting]:
        """Return the greetings of the spares that have called recently, by address."""
        with self._lock:
            since = time.monotonic() - _RECENT
            self._spares = {key: call for key, call in self._spares.items() if call[0] > since}
            return {address: greeting for address, (_, greeting) in self._spares.items()}

    def _greet(self, address: str) -> Greeting | str:
        url = url_of(address)
        try:
            with (
                socket.create_connection((url.host, url.port + PORTS - 1), _SECONDS) as plain,
                self._calling.context.wrap_socket(plain, server_hostname=_SERVER_NAME) as line,
                line.makefile("rb") as file,
            ):
                line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                line.sendall(self._encode())
                other = _parse(file.readline(_MOST_BYTES))
        except ssl.SSLCertVerificationError as error:
            return f"has a different secret, or a wrong clock ({error.verify_message})"
        except (OSError, ValueError):
            return f"is not responding on port {url.port + PORTS - 1}"
        return other if other.address == address else f"calls itself {other.address}"

    async def _serve(self, listener: socket.socket) -> None:
        """Answer greetings. A connection costs next to nothing until it has shown a certificate."""
        acceptor = Acceptor(self._answering, "greeting")
        protocols = acceptor.accept(
            lambda: _Answer(self._answer), partial(has_spare_files, spare=_SPARE_FILES)
        )
        await asyncio.get_running_loop().create_server(protocols, sock=listener, backlog=BACKLOG)
        while True:
            await asyncio.sleep(_RENEWAL_CHECK)
            with suppress(OSError, BadCredentials):  # the old certificate is valid for long
                self._renew()

    def _answer(self, line: bytes) -> bytes:
        self._note(_parse(line))
        return self._encode()

    def _note(self, caller: Greeting) -> None:
        self.spares()  # forget those that have stopped
        is_ours = caller.state.cluster == self._own().state.cluster
        with self._lock:
            has_room = caller.address in self._spares or len(self._spares) < MOST_COPIES
            if is_ours and caller.state.stage is CopyStage.SPARE and has_room:
                self._spares[caller.address] = time.monotonic(), caller

    def _encode(self) -> bytes:
        own = self._own()
        return f"{json.dumps(own._asdict() | {'state': state_to_json(own.state)})}\n".encode()

    def _issue(self) -> None:
        authority, name = authority_of(self._home), self._own().state.name
        write(self._rules.cert_file, issue(authority, name, [_SERVER_NAME]))
        self._issued = time.time()

    def _renew(self) -> None:
        if abs(time.time() - self._issued) > _CERTIFICATE_USE:
            self._issue()
        self._calling.look()
        self._answering.look()


class _Answer(asyncio.Protocol):
    """Responds to one greeting, from a caller that has shown a certificate."""

    def __init__(self, answer: Callable[[bytes], bytes]) -> None:
        self._answer = answer
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        asyncio.get_running_loop().call_later(2 * _SECONDS, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if b"\n" in data or len(self._received) > _MOST_BYTES:
            with suppress(ValueError):
                self._transport.write(self._answer(self._received))
            self._transport.close()


def _listen(address: str) -> socket.socket:
    """Listen for greetings, after checking that the member's ports are available, too."""
    url = place_of(address).listens
    family = socket.AF_INET6 if ":" in url.host else socket.AF_INET
    *others, last = range(url.port, url.port + PORTS)
    try:
        for port in others:
            socket.create_server((url.host, port), family=family).close()
        return socket.create_server((url.host, last), family=family)
    except OSError as error:
        raise Trouble(
            f"cannot listen on ports {url.port} to {last} of {url.host}:"
            f" {os.strerror(error.errno or 0).lower()}"
        ) from None


def _parse(line: bytes) -> Greeting:
    """Parse a greeting. Fields of later releases are ignored. Raises ValueError."""
    found = json.loads(line)
    try:
        known = Greeting(**{name: found[name] for name in Greeting._fields if name in found})
        return known._replace(state=state_from_json(found["state"]), view=tuple(known.view))
    except (KeyError, TypeError) as error:
        raise ValueError(f"invalid greeting: {error}") from None


def state_to_json(state: CopyState) -> dict[str, Any]:
    return state._asdict() | {"charter": state.charter and state.charter._asdict()}


def state_from_json(found: Any) -> CopyState:
    """Raises KeyError, TypeError or ValueError if the value is invalid."""
    charter = found["charter"]
    if charter is not None:
        copies = tuple((address, name) for address, name in charter["copies"])
        charter = Charter(charter["token"], copies, charter["members"])
    return CopyState(found["name"], CopyStage(found["stage"]), found["cluster"], charter)
