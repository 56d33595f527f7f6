"""Exchanges status messages between nodes: one line of JSON in each direction, over TLS. Both sides
present a certificate of the cluster's CA, which proves that they know the secret. A handshake
costs much more than an exchange, so connections are reused."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, cast

from kvorum._common.private_files import write_private_file
from kvorum._common.supervision import exit_process, start_thread
from kvorum._hosting.autocluster.bootstrap_protocol import (
    OTHER_SECRET,
    KnownMember,
    NodeStatusMessage,
    PeerStatuses,
)
from kvorum._hosting.autocluster.node_addresses import (
    MAX_NODES,
    PORTS_PER_NODE,
    client_url_for,
)
from kvorum._hosting.autocluster.node_state import state_from_json, state_to_json
from kvorum._hosting.provisioning.ca import issue_member_certificate
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_certificate import load_ca
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._wire.net.acceptor_interface import LISTEN_BACKLOG, has_enough_free_fds
from kvorum._wire.net.lookup import Address, is_resolving, resolve_host
from kvorum._wire.net.tls.acceptor import TlsAcceptor
from kvorum._wire.net.tls.config import TlsConfig, TlsConfigError
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.net.urls import URL

_STEP_TIMEOUT_SECONDS: Final = 1.0
"""How long each step of an exchange may take."""
_CONNECTION_SECONDS: Final = 30.0
"""How long a connection is kept. The next one resolves the address again."""
_MAX_STATUS_BYTES: Final = 1 << 16
"""The maximum length of a status. A proposal with `MAX_NODES` long host names takes 25 KB."""
_RESERVED_FDS: Final = 200
"""File descriptors that callers must leave for the member, which runs in the same process."""
_SERVER_NAME: Final = "localhost"
"""The name in every node's certificate. The status message contains the address."""
_CERT_RENEWAL_SECONDS: Final = 86400.0
"""Seconds after which a new certificate is issued, long before the old one expires."""
_RENEWAL_POLL_SECONDS: Final = 1.0


class StatusExchanger:
    """Serves the results of ``respond`` to the other nodes, and requests their status. Raises
    `SetupError` if the port is not available."""

    def __init__(
        self,
        member_dir: MemberDir,
        name: str,
        listen_url: URL,
        respond: Callable[[NodeStatusMessage], NodeStatusMessage],
    ) -> None:
        self._member_dir, self._name, self._respond = member_dir, name, respond
        path = os.path.join(os.path.dirname(member_dir.cert_file), "greeting.pem")
        self._tls_policy = TlsConfig(path, path, member_dir.ca_cert_file, min_version="TLS1.3")
        self._issue_certificate()
        self._client_credentials = TlsCredentials(self._tls_policy)
        self._client = StatusClient(self._client_credentials)
        self._server_credentials = TlsCredentials(self._tls_policy, server_side=True)
        self._pool = ThreadPoolExecutor(MAX_NODES, "status-exchange")
        serving = self._serve(_open_status_listener(listen_url))
        start_thread("status-exchange", asyncio.run, serving, on_failure=exit_process)

    def exchange(self, addresses: Sequence[str], own: NodeStatusMessage) -> PeerStatuses:
        """Exchange status messages with these nodes concurrently."""
        exchange = partial(self._client.exchange, own=own)
        return dict(zip(addresses, self._pool.map(exchange, addresses), strict=True))

    async def _serve(self, listener: socket.socket) -> None:
        """Serve status requests. A connection is cheap until it has presented a certificate."""
        acceptor = TlsAcceptor(self._server_credentials, "status")
        protocols = acceptor.wrap_protocol_factory(
            lambda: _StatusServerProtocol(self._respond),
            partial(has_enough_free_fds, reserved=_RESERVED_FDS),
        )
        await asyncio.get_running_loop().create_server(
            protocols, sock=listener, backlog=LISTEN_BACKLOG
        )
        while True:
            await asyncio.sleep(_RENEWAL_POLL_SECONDS)
            self._client.close_unused(_CONNECTION_SECONDS)
            with suppress(OSError, TlsConfigError):  # the old certificate remains valid
                self._renew_certificate()

    def _issue_certificate(self) -> None:
        ca, name = load_ca(self._member_dir), self._name
        write_private_file(
            self._tls_policy.cert_file, issue_member_certificate(ca, name, [_SERVER_NAME])
        )
        self._issued_at = time.time()

    def _renew_certificate(self) -> None:
        if abs(time.time() - self._issued_at) > _CERT_RENEWAL_SECONDS:
            self._issue_certificate()
        self._client_credentials.reload_if_changed()
        self._server_credentials.reload_if_changed()


class StatusClient:
    """Requests the status of other nodes. Several threads can use it at once."""

    def __init__(self, credentials: TlsCredentials) -> None:
        self._credentials = credentials
        self._lock = threading.Lock()
        self._idle: dict[str, tuple[ssl.SSLSocket, float]] = {}
        """By address: an open connection, and when it was last used."""
        self._failed_at: dict[str, float] = {}
        """By address: the time of the last exchange, if it failed."""

    def exchange(self, address: str, own: NodeStatusMessage) -> NodeStatusMessage | str:
        """Return a node's status, or why there is none."""
        url = client_url_for(address)
        port = url.port + PORTS_PER_NODE - 1
        # Slow DNS must not make a node look down, because its member could be replaced. But a node
        # that is already down must not delay every call to the others.
        lookup_timeout = _STEP_TIMEOUT_SECONDS if address in self._failed_at else None
        try:
            other = self._try_idle_connection(address, own) or self._send(
                self._connect(resolve_host(url.host, port, lookup_timeout)), address, own
            )
        except ssl.SSLCertVerificationError as error:
            return f"{OTHER_SECRET} ({error.verify_message})"
        except (OSError, ValueError) as error:
            self._failed_at[address] = time.monotonic()
            if "_ALERT_" in str(error):
                return f"{OTHER_SECRET} (it rejects this instance's certificate)"
            if isinstance(error, TimeoutError) and is_resolving(url.host):
                return "cannot be reached until the DNS lookup of its name finishes"
            return f"is not responding on port {port}"
        self._failed_at.pop(address, None)
        return other if other.address == address else f"calls itself {other.address}"

    def close_unused(self, seconds: float) -> None:
        """Close the connections that were unused for this long, and forget older failures."""
        for address, failed_at in self._failed_at.copy().items():
            if time.monotonic() - failed_at >= seconds:
                self._failed_at.pop(address, None)
        with self._lock:
            for address, (connection, used_at) in list(self._idle.items()):
                if time.monotonic() - used_at >= seconds:
                    del self._idle[address]
                    connection.close()

    def _try_idle_connection(
        self, address: str, own: NodeStatusMessage
    ) -> NodeStatusMessage | None:
        """Return None if there is none, or if the node has closed it."""
        with self._lock:
            idle = self._idle.pop(address, None)
        try:
            return self._send(idle[0], address, own) if idle else None
        except TimeoutError:
            raise  # a second wait would delay the calls to all other nodes
        except (OSError, ValueError):
            return None

    def _connect(self, addresses: list[Address]) -> ssl.SSLSocket:
        with _connect_to_first(addresses) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return self._credentials.context.wrap_socket(sock, server_hostname=_SERVER_NAME)

    def _send(
        self, connection: ssl.SSLSocket, address: str, own: NodeStatusMessage
    ) -> NodeStatusMessage:
        """After a failure, the connection is closed, so a late response is never read."""
        with ExitStack() as cleanup:
            cleanup.enter_context(connection)
            with suppress(OSError):  # the other side's alert says more
                connection.sendall(_encode_status(own))
            with connection.makefile("rb") as file:
                other = _parse_status(file.readline(_MAX_STATUS_BYTES))
            with self._lock:
                if other.address == address and address not in self._idle:
                    self._idle[address] = connection, time.monotonic()
                    cleanup.pop_all()
        return other


class _StatusServerProtocol(asyncio.Protocol):
    """Responds to status messages, from a caller that has presented a certificate."""

    def __init__(self, handler: Callable[[NodeStatusMessage], NodeStatusMessage]) -> None:
        self._handler = handler
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        asyncio.get_running_loop().call_later(_CONNECTION_SECONDS, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if b"\n" in data or len(self._received) > _MAX_STATUS_BYTES:
            line, self._received = self._received, b""
            try:
                self._transport.write(_encode_status(self._handler(_parse_status(line))))
            except ValueError:
                self._transport.close()

    def pause_writing(self) -> None:
        self._transport.abort()  # the caller does not read its responses


def _connect_to_first(addresses: list[Address]) -> socket.socket:
    """Connect to the first address that responds. Raises OSError."""
    *others, last = (address[:2] for _, address in addresses)
    for address in others:
        with suppress(OSError):
            return socket.create_connection(address, _STEP_TIMEOUT_SECONDS)
    return socket.create_connection(last, _STEP_TIMEOUT_SECONDS)


def _open_status_listener(url: URL) -> socket.socket:
    """Listen for status messages, after checking that the member's ports are available, too."""
    # As for the member's ports, the wildcard includes IPv6.
    is_dual = url.host == "0.0.0.0" and socket.has_dualstack_ipv6()
    host = "::" if is_dual else url.host
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listen = partial(socket.create_server, family=family, dualstack_ipv6=is_dual)
    *others, last = range(url.port, url.port + PORTS_PER_NODE)
    try:
        for port in others:
            listen((host, port)).close()
        return listen((host, last))
    except OSError as error:
        raise SetupError(
            f"cannot listen on ports {url.port} to {last} of {url.host}:"
            f" {os.strerror(error.errno or 0).lower()}"
        ) from None


def _encode_status(status: NodeStatusMessage) -> bytes:
    data = status._asdict() | {"state": state_to_json(status.state)}
    return f"{json.dumps(data)}\n".encode()


def _parse_status(line: bytes) -> NodeStatusMessage:
    """Parse a status message. Fields of later releases are ignored. Raises ValueError, also if a
    field is missing, because a guess could make a node look ready."""
    data = json.loads(line)
    try:
        status = NodeStatusMessage(*(data[name] for name in NodeStatusMessage._fields))
        return status._replace(
            state=state_from_json(data["state"]),
            view=tuple(status.view),
            known_members=tuple(KnownMember(*row) for row in status.known_members),
        )
    except (KeyError, TypeError) as error:
        raise ValueError(f"invalid status message: {error}") from None
