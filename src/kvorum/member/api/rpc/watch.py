"""The gRPC service etcdserverpb.Watch."""

from __future__ import annotations

from functools import partial
from time import perf_counter

from kvorum.common.errors import Code, EtcdError
from kvorum.common.metrics.definitions import GRPC_CODE_NAMES
from kvorum.http2.server import ServerCall
from kvorum.member.api.rpc.unary import parse_stream_message
from kvorum.member.server.consensus.proposer import send_error
from kvorum.member.server.kv.key_access import NO_LEASE, KeyAccess
from kvorum.member.server.server import Server
from kvorum.pb import etcdserverpb as pb


class _GrpcWatchSink:
    """Connects the gRPC call of a watch to the hub that finds its events."""

    def __init__(self, call: ServerCall) -> None:
        self.call = call
        self.send = call.send

    def writable(self, size: int) -> bool:
        return self.call.can_write(size)

    def retain(self, size: int) -> str | None:
        try:
            self.call.memory.add(size)
        except EtcdError as error:
            return error.message
        return None

    def release(self, size: int) -> None:
        self.call.memory.release(size)

    def abort(self) -> None:
        self.call.fail(
            Code.INTERNAL,
            "the watch failed: create it again, starting after the last revision that you received",
        )


class WatchService:
    """The method Watch."""

    def __init__(self, server: Server) -> None:
        self._hub = server.state.hub
        self._auth = server.state.auth
        self._permissions = server.state.permissions
        self._authenticator = server.authn.authenticator
        self._metrics = server.telemetry.client

    def watch(self, call: ServerCall) -> None:
        call.has_priority = True
        # A compiled lambda would share `on_message`'s variables, and form a cycle with the stream.
        stream = self._hub.open_stream(_GrpcWatchSink(call), partial(self._get_denial_reason, call))

        def on_message(message: bytes) -> None:
            request = parse_stream_message(call, pb.WatchRequest, message)
            if request is None:
                stream.close()
                self._metrics.stream_failures.with_labels("receive", "watch").value += 1
                return
            started_at = perf_counter()
            try:
                stream.handle(request)
                self._metrics.control_send.observe(perf_counter() - started_at)
            except EtcdError as error:
                stream.close()
                send_error(call, error)

        call.on_message = on_message
        call.on_writable = stream.on_writable
        call.on_cancel = stream.close
        # There is no ``on_end``: a client that has sent all its requests still receives events.
        # grpcio half-closes the stream immediately if its requests are given as a list.

    def _get_denial_reason(self, call: ServerCall, key: bytes, end: bytes) -> str | None:
        """Return why a client may not watch these keys, in etcd's words, or None if it may. As in
        etcd, an existing watch continues even if its user loses the permission."""
        if not self._auth.enabled:
            return None
        access: KeyAccess = (False, key, end, NO_LEASE)
        try:
            self._permissions.check_key_accesses(
                (access,), self._authenticator.identify_caller(call)
            )
        except EtcdError as error:
            name = GRPC_CODE_NAMES[error.code]
            return f"rpc error: code = {name} desc = {error.message}"
        return None
