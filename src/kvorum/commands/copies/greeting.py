"""How copies tell each other their state: one line of JSON in each direction, over TLS. Both sides
present a certificate of the cluster's CA, which proves that they know the secret."""

from __future__ import annotations

import json
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from kvorum.commands.copies.addresses import MOST_COPIES, PORTS, place_of, url_of
from kvorum.commands.copies.agreement import Charter, CopyStage, CopyState, Greeting, Greetings
from kvorum.commands.up.authority import issue
from kvorum.commands.up.certificates import authority_of
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import Home, write

_SECONDS: Final = 1.0
"""How long each step of an exchange may take."""
_MOST_BYTES: Final = 1 << 16
"""The maximum length of a greeting. A charter for `MOST_COPIES` long host names has 25 KB."""
_MOST_CALLERS: Final = 32
"""How many connections are served at once. Anyone can open them, and each needs a thread."""
_RECENT: Final = 3.0
"""How long a spare counts as running after its last call, in seconds. It calls every second."""
_CERTIFICATE_USE: Final = 86400.0
"""Seconds after which a new certificate is issued, long before the old one expires."""


class Greeter:
    """Answers the other copies with the result of ``own``, and asks them. Raises Trouble if the
    port is not available."""

    def __init__(self, home: Home, own: Callable[[], Greeting]) -> None:
        self._home = home
        self._own = own
        self._lock = threading.Lock()
        self._contexts: tuple[ssl.SSLContext, ssl.SSLContext] | None = None
        self._issued = 0.0
        self._spares: dict[str, float] = {}
        """When each spare of this cluster last called."""
        self._pool = ThreadPoolExecutor(MOST_COPIES, "greet")
        self._callers = threading.Semaphore(_MOST_CALLERS)
        listener = _listen(own().address)
        threading.Thread(target=self._accept, args=(listener,), name="greet", daemon=True).start()

    def greet(self, addresses: Iterable[str]) -> Greetings:
        """Exchange greetings with these copies, all at once."""
        others = sorted(set(addresses) - {self._own().address})
        return dict(zip(others, self._pool.map(self._greet, others), strict=True))

    def spares(self) -> list[str]:
        """Return the addresses of the spares that have called recently."""
        with self._lock:
            since = time.monotonic() - _RECENT
            self._spares = {address: at for address, at in self._spares.items() if at > since}
            return list(self._spares)

    def _greet(self, address: str) -> Greeting | str:
        url = url_of(address)
        try:
            with (
                socket.create_connection((url.host, url.port + PORTS - 1), _SECONDS) as plain,
                self._tls()[0].wrap_socket(plain) as line,
            ):
                self._send(line)
                other = _receive(line)
        except ssl.SSLCertVerificationError as error:
            return f"has a different secret, or a wrong clock ({error.verify_message})"
        except (OSError, ValueError):
            return f"is not responding on port {url.port + PORTS - 1}"
        return other if other.address == address else f"calls itself {other.address}"

    def _accept(self, listener: socket.socket) -> None:
        while True:
            self._callers.acquire()
            try:
                plain, _ = listener.accept()
                threading.Thread(target=self._answer, args=(plain,), daemon=True).start()
            except (OSError, RuntimeError):  # out of file descriptors or threads
                self._callers.release()
                time.sleep(_SECONDS)

    def _answer(self, plain: socket.socket) -> None:
        with suppress(OSError, ValueError), plain:
            plain.settimeout(_SECONDS)
            with self._tls()[1].wrap_socket(plain, server_side=True) as line:
                self._note(_receive(line))
                self._send(line)
        self._callers.release()

    def _note(self, caller: Greeting) -> None:
        self.spares()  # forget those that have stopped
        is_ours = caller.state.cluster == self._own().state.cluster
        with self._lock:
            has_room = caller.address in self._spares or len(self._spares) < MOST_COPIES
            if is_ours and caller.state.stage is CopyStage.SPARE and has_room:
                self._spares[caller.address] = time.monotonic()

    def _send(self, line: ssl.SSLSocket) -> None:
        own = self._own()
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        text = json.dumps(own._asdict() | {"state": state_to_json(own.state)})
        line.sendall(f"{text}\n".encode())

    def _tls(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        """Return the contexts for calling and for answering."""
        with self._lock:
            if self._contexts is None or abs(time.time() - self._issued) > _CERTIFICATE_USE:
                path = os.path.join(os.path.dirname(self._home.certificate), "greeting.pem")
                write(path, issue(authority_of(self._home), self._own().state.name, ["localhost"]))
                pair = (
                    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
                    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
                )
                for context in pair:
                    context.minimum_version = ssl.TLSVersion.TLSv1_3
                    context.check_hostname = False  # the greeting contains the address
                    context.verify_mode = ssl.CERT_REQUIRED
                    context.load_verify_locations(self._home.authority)
                    context.load_cert_chain(path)
                self._contexts, self._issued = pair, time.time()
            return self._contexts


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


def _receive(line: ssl.SSLSocket) -> Greeting:
    """Read a greeting. Fields of later releases are ignored. Raises OSError, ValueError."""
    with line.makefile("rb") as file:
        found = json.loads(file.readline(_MOST_BYTES))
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
