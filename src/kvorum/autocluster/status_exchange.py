"""Exchanges status messages between nodes: one line of JSON in each direction, over TLS. Both sides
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

from kvorum.autocluster.bootstrap_protocol import (
    BootstrapProposal,
    NodeLifecycleStage,
    NodeStatusMessage,
    PeerStatuses,
    PersistentNodeState,
)
from kvorum.autocluster.node_addresses import (
    MAX_NODES,
    PORTS_PER_NODE,
    client_url_for,
    resolve_listen_addresses,
)
from kvorum.cli.up.ca import issue_member_certificate
from kvorum.cli.up.errors import SetupError
from kvorum.cli.up.member_certificate import load_ca
from kvorum.cli.up.member_dir import MemberDir, write_private_file
from kvorum.net.acceptor_interface import LISTEN_BACKLOG, has_enough_free_fds
from kvorum.net.tls.acceptor import TlsAcceptor
from kvorum.net.tls.config import TlsConfig, TlsConfigError
from kvorum.net.tls_credentials import TlsCredentials

_STEP_TIMEOUT_SECONDS: Final = 1.0
"""How long each step of an exchange may take."""
_MAX_STATUS_BYTES: Final = 1 << 16
"""The maximum length of a status. A proposal with `MAX_NODES` long host names takes 25 KB."""
_RESERVED_FDS: Final = 200
"""File descriptors that callers must leave for the member, which runs in the same process."""
_SERVER_NAME: Final = "localhost"
"""The name in every node's certificate. The status message contains the address."""
_STANDBY_TTL_SECONDS: Final = 3.0
"""How long a standby counts as running after its last call. It calls every second."""
_CERT_RENEWAL_SECONDS: Final = 86400.0
"""Seconds after which a new certificate is issued, long before the old one expires."""
_RENEWAL_POLL_SECONDS: Final = 1.0


class NodeStatusExchanger:
    """Serves the result of ``get_status`` to the other nodes, and requests their status. Raises
    `SetupError` if the port is not available."""

    def __init__(self, member_dir: MemberDir, get_status: Callable[[], NodeStatusMessage]) -> None:
        self._member_dir = member_dir
        self._get_status = get_status
        self._lock = threading.Lock()
        path = os.path.join(os.path.dirname(member_dir.cert_file), "greeting.pem")
        self._tls_policy = TlsConfig(path, path, member_dir.ca_cert_file, min_version="TLS1.3")
        self._issue_certificate()
        self._client_credentials = TlsCredentials(self._tls_policy)
        self._server_credentials = TlsCredentials(self._tls_policy, server_side=True)
        self._standbys: dict[str, tuple[float, NodeStatusMessage]] = {}
        """When each standby of this cluster last called, and its status."""
        self._pool = ThreadPoolExecutor(MAX_NODES, "status-exchange")
        serving = self._serve(_open_status_listener(get_status().address))
        threading.Thread(
            target=asyncio.run, args=(serving,), name="status-exchange", daemon=True
        ).start()

    def exchange_with_all(self, addresses: Iterable[str]) -> PeerStatuses:
        """Exchange status messages with these nodes concurrently."""
        others = sorted(set(addresses) - {self._get_status().address})
        return dict(zip(others, self._pool.map(self._exchange_with, others), strict=True))

    def get_live_standbys(self) -> dict[str, NodeStatusMessage]:
        """Return the status of each standby that has called recently, by address."""
        with self._lock:
            since = time.monotonic() - _STANDBY_TTL_SECONDS
            self._standbys = {
                key: entry for key, entry in self._standbys.items() if entry[0] > since
            }
            return {address: status for address, (_, status) in self._standbys.items()}

    def _exchange_with(self, address: str) -> NodeStatusMessage | str:
        url = client_url_for(address)
        try:
            with (
                socket.create_connection(
                    (url.host, url.port + PORTS_PER_NODE - 1), _STEP_TIMEOUT_SECONDS
                ) as sock,
                self._client_credentials.context.wrap_socket(
                    sock, server_hostname=_SERVER_NAME
                ) as tls_socket,
                tls_socket.makefile("rb") as file,
            ):
                tls_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                tls_socket.sendall(self._encode_status())
                other = _parse_status(file.readline(_MAX_STATUS_BYTES))
        except ssl.SSLCertVerificationError as error:
            return f"has a different secret, or a wrong clock ({error.verify_message})"
        except (OSError, ValueError):
            return f"is not responding on port {url.port + PORTS_PER_NODE - 1}"
        return other if other.address == address else f"calls itself {other.address}"

    async def _serve(self, listener: socket.socket) -> None:
        """Serve status requests. A connection is cheap until it has presented a certificate."""
        acceptor = TlsAcceptor(self._server_credentials, "status")
        protocols = acceptor.wrap_protocol_factory(
            lambda: _StatusServerProtocol(self._handle_status),
            partial(has_enough_free_fds, reserved=_RESERVED_FDS),
        )
        await asyncio.get_running_loop().create_server(
            protocols, sock=listener, backlog=LISTEN_BACKLOG
        )
        while True:
            await asyncio.sleep(_RENEWAL_POLL_SECONDS)
            with suppress(OSError, TlsConfigError):  # the old certificate remains valid
                self._renew_certificate()

    def _handle_status(self, line: bytes) -> bytes:
        self._record_standby(_parse_status(line))
        return self._encode_status()

    def _record_standby(self, caller: NodeStatusMessage) -> None:
        self.get_live_standbys()  # forget those that have stopped
        is_same_cluster = caller.state.cluster == self._get_status().state.cluster
        with self._lock:
            has_capacity = caller.address in self._standbys or len(self._standbys) < MAX_NODES
            if (
                is_same_cluster
                and caller.state.stage is NodeLifecycleStage.STANDBY
                and has_capacity
            ):
                self._standbys[caller.address] = time.monotonic(), caller

    def _encode_status(self) -> bytes:
        status = self._get_status()
        return f"{json.dumps(status._asdict() | {'state': state_to_json(status.state)})}\n".encode()

    def _issue_certificate(self) -> None:
        ca, name = load_ca(self._member_dir), self._get_status().state.name
        write_private_file(
            self._tls_policy.cert_file, issue_member_certificate(ca, name, [_SERVER_NAME])
        )
        self._issued_at = time.time()

    def _renew_certificate(self) -> None:
        if abs(time.time() - self._issued_at) > _CERT_RENEWAL_SECONDS:
            self._issue_certificate()
        self._client_credentials.reload_if_changed()
        self._server_credentials.reload_if_changed()


class _StatusServerProtocol(asyncio.Protocol):
    """Responds to one status message, from a caller that has presented a certificate."""

    def __init__(self, handler: Callable[[bytes], bytes]) -> None:
        self._handler = handler
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        asyncio.get_running_loop().call_later(2 * _STEP_TIMEOUT_SECONDS, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if b"\n" in data or len(self._received) > _MAX_STATUS_BYTES:
            with suppress(ValueError):
                self._transport.write(self._handler(self._received))
            self._transport.close()


def _open_status_listener(address: str) -> socket.socket:
    """Listen for status messages, after checking that the member's ports are available, too."""
    url = resolve_listen_addresses(address).listen_url
    family = socket.AF_INET6 if ":" in url.host else socket.AF_INET
    *others, last = range(url.port, url.port + PORTS_PER_NODE)
    try:
        for port in others:
            socket.create_server((url.host, port), family=family).close()
        return socket.create_server((url.host, last), family=family)
    except OSError as error:
        raise SetupError(
            f"cannot listen on ports {url.port} to {last} of {url.host}:"
            f" {os.strerror(error.errno or 0).lower()}"
        ) from None


def _parse_status(line: bytes) -> NodeStatusMessage:
    """Parse a status message. Fields of later releases are ignored. Raises ValueError."""
    data = json.loads(line)
    try:
        status = NodeStatusMessage(
            **{name: data[name] for name in NodeStatusMessage._fields if name in data}
        )
        return status._replace(state=state_from_json(data["state"]), view=tuple(status.view))
    except (KeyError, TypeError) as error:
        raise ValueError(f"invalid status message: {error}") from None


def state_to_json(state: PersistentNodeState) -> dict[str, Any]:
    """The keys are stored on disk and sent to other nodes, so they must not change."""
    proposal = None
    if state.proposal is not None:
        token, nodes, members = state.proposal
        proposal = {"token": token, "copies": nodes, "members": members}
    return {"name": state.name, "stage": state.stage, "cluster": state.cluster, "charter": proposal}


def state_from_json(data: Any) -> PersistentNodeState:
    """Raises KeyError, TypeError or ValueError if the value is invalid."""
    proposal = data["charter"]
    if proposal is not None:
        nodes = tuple((address, name) for address, name in proposal["copies"])
        proposal = BootstrapProposal(proposal["token"], nodes, proposal["members"])
    return PersistentNodeState(
        data["name"], NodeLifecycleStage(data["stage"]), data["cluster"], proposal
    )
