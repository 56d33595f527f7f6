"""The gRPC service etcdserverpb.Watch."""

from __future__ import annotations

from time import perf_counter

from kvorum.common.errors import Code, EtcdError
from kvorum.common.h2.server import Call
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.telemetry import GRPC_CODES
from kvorum.member.api.rpc.unary import parse_stream_message
from kvorum.member.server.consensus.proposer import fail
from kvorum.member.server.kv.touches import NO_LEASE, Touch
from kvorum.member.server.server import Server


class _Sink:
    """Connects the gRPC call of a watch to the hub that finds its events."""

    def __init__(self, call: Call) -> None:
        self.call = call
        self.send = call.send

    def writable(self, size: int) -> bool:
        return self.call.writable(size)

    def retain(self, size: int) -> str | None:
        try:
            self.call.retain(size)
        except EtcdError as error:
            return error.message
        return None

    def release(self, size: int) -> None:
        self.call.release(size)

    def break_off(self) -> None:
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
        self._callers = server.users.callers
        self._metrics = server.telemetry.client

    def watch(self, call: Call) -> None:
        stream = self._hub.stream(
            _Sink(call), lambda key, end: self._refusal(call, (False, key, end, NO_LEASE))
        )

        def handle(message: bytes) -> None:
            request = parse_stream_message(call, pb.WatchRequest, message)
            if request is None:
                stream.close()
                self._metrics.stream_failures.with_labels("receive", "watch").value += 1
                return
            began = perf_counter()
            try:
                stream.handle(request)
                self._metrics.control_send.observe(perf_counter() - began)
            except EtcdError as error:
                stream.close()
                fail(call, error)

        call.on_message = handle
        call.on_writable = stream.on_writable
        call.on_cancel = stream.close
        # There is no ``on_end``: a client that has sent all its requests still receives events.
        # grpcio half-closes the stream immediately if its requests are given as a list.

    def _refusal(self, call: Call, touched: Touch) -> str | None:
        """Return why a client may not watch these keys, in etcd's words, or None if it may. As in
        etcd, an existing watch continues even if its user loses the permission."""
        if not self._auth.enabled:
            return None
        try:
            self._permissions.check_touches((touched,), self._callers.find(call))
        except EtcdError as error:
            name = GRPC_CODES[error.code]
            return f"rpc error: code = {name} desc = {error.message}"
        return None
