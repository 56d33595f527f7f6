"""The gRPC service etcdserverpb.Watch."""

from __future__ import annotations

from time import perf_counter

from kvorum._common.errors import Code, EtcdError
from kvorum._member.api.rpc.unary import parse_stream_message
from kvorum._member.server.authn.revocation import CallAccess
from kvorum._member.server.consensus.proposer import send_error
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb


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
        self._authenticator = server.authn.authenticator
        self._metrics = server.telemetry.client

    def watch(self, call: ServerCall) -> None:
        call.has_priority = True
        access = CallAccess(self._authenticator, call)
        stream = self._hub.open_stream(_GrpcWatchSink(call), access.explain_refusal)
        stream.on_auth_changed = access.cancel_forbidden_watches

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
