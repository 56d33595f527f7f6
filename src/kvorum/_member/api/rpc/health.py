"""The gRPC service grpc.health.v1.Health. The only known service name is the empty one, which means
the whole server."""

from __future__ import annotations

from kvorum._common.errors import Code
from kvorum._member.api.rpc.unary import expect_single_request
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import healthpb


class HealthService:
    """Check, Watch and List. All of them return the same status."""

    def __init__(self) -> None:
        self._serving = False
        self._watchers: set[ServerCall] = set()

    def set_serving(self, serving: bool) -> None:
        """Change the status, and send it to all watching clients."""
        if serving != self._serving:
            self._serving = serving
            for call in list(self._watchers):
                call.send(self._build_status_response().SerializeToString())

    def _build_status_response(self) -> healthpb.HealthCheckResponse:
        status = healthpb.HealthCheckResponse
        return status(status=status.SERVING if self._serving else status.NOT_SERVING)

    def check(self, call: ServerCall, request: healthpb.HealthCheckRequest, message: bytes) -> None:
        if request.service:
            call.fail(Code.NOT_FOUND, "unknown service")
            return
        call.reply(self._build_status_response().SerializeToString())

    def list(self, call: ServerCall, request: healthpb.HealthListRequest, message: bytes) -> None:
        response = healthpb.HealthListResponse()
        response.statuses[""].CopyFrom(self._build_status_response())
        call.reply(response.SerializeToString())

    def watch(self, call: ServerCall) -> None:
        def on_request(request: healthpb.HealthCheckRequest) -> None:
            if request.service:
                unknown = healthpb.HealthCheckResponse.SERVICE_UNKNOWN
                call.send(healthpb.HealthCheckResponse(status=unknown).SerializeToString())
                # gRPC's health protocol requires that the call stays open. Otherwise, clients would
                # keep retrying.
                return
            self._watchers.add(call)
            call.send(self._build_status_response().SerializeToString())

        expect_single_request(call, healthpb.HealthCheckRequest, on_request)
        call.on_cancel = lambda: self._watchers.discard(call)
