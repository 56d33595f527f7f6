"""The entry point of the Insight service, for requests from clients and from other members."""

from __future__ import annotations

import asyncio
from functools import cached_property
from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError, Message

from kvorum._common.supervision import log_failure
from kvorum._member.ipc.sidecar_messages import ServerActivityReport
from kvorum._member.ipc.to_sidecar import HttpResponseTuple
from kvorum._operations.sidecar.insight.cached_result import CachedResult
from kvorum._operations.sidecar.insight.field_visibility import AccessLevel, redact_message
from kvorum._operations.sidecar.insight.sidecar_context import SidecarContext
from kvorum._operations.sidecar.insight.slow_disk_detector import SlowDiskDetector
from kvorum._operations.sidecar.insight.space_tracker import MIN_GROWTH_WINDOW_SECONDS
from kvorum._operations.sidecar.insight.state import InsightState

if TYPE_CHECKING:
    from kvorum._operations.sidecar.insight.handlers.base import InsightHandler


class InsightService(InsightState):
    """Implements the methods of the Insight service."""

    def __init__(self, context: SidecarContext, last_logged_sequence: int = 0) -> None:
        super().__init__(context, last_logged_sequence)
        self._slow_disk_detector = SlowDiskDetector(context, self.health.fsync_latency, self.events)
        self._public_responses: dict[tuple[str, bool], CachedResult[Message]] = {}
        self._requests_in_flight = 0

    @cached_property
    def _handlers(self) -> dict[str, InsightHandler]:
        from kvorum._operations.sidecar.insight.handlers.registry import create_handlers

        return create_handlers(self)

    def observe(self, report: ServerActivityReport) -> None:
        """Record what the server reports."""
        self.context.observe(report)
        self.traffic.observe(report)
        self.authors.observe(report)
        self.lease_owners.observe(report)
        self.events.observe(report)
        if self.health.observe(report):
            self._slow_disk_detector.poll()

    async def run_size_tracking(self) -> None:
        """Keep the database's size statistics up to date."""
        while True:
            try:
                await self.poll_sizes()
            except Exception as error:
                log_failure(error, what="count of stored data")
            await asyncio.sleep(MIN_GROWTH_WINDOW_SECONDS)

    async def poll_sizes(self) -> None:
        """Record the database's size, and update the other statistics if the budget allows it."""
        status = await self.context.fetch_status()
        self.sizes.quota = max(0, status.quota)
        self.sizes.record_db_size(status.used, status.revision)
        await self.space_scheduler.update_within_budget(status.revision, status.compacted)
        if self._requests_in_flight:
            # They may still read the store, so replace its transactions instead of ending them.
            await self.context.files.get_recent_store()
        self.release_files_if_idle()

    def release_files_if_idle(self) -> None:
        """Let the server reuse the store's pages, unless a request may still read them."""
        if not self._requests_in_flight:
            self.context.files.release_if_unused()

    async def query(self, method: str, request: Message) -> Any:
        return await self._handlers[method].handle(request)

    async def handle_client_request(self, method: str, data: bytes, is_root: bool) -> bytes:
        """Return the part of the response that a client may see. Raises EtcdError."""
        self._requests_in_flight += 1
        try:
            return await self._build_client_response(self._handlers[method], data, is_root)
        finally:
            self._requests_in_flight -= 1

    async def _build_client_response(
        self, handler: InsightHandler, data: bytes, is_root: bool
    ) -> bytes:
        request = handler.request_type.FromString(data)
        if is_root:
            response = await handler.handle(request)
        elif handler.access_level is AccessLevel.USERS:
            response = handler.filter_public_response(
                request, await self._get_public_response(handler, request)
            )
        else:
            response = await handler.handle(request)
            redact_message(handler.access_level, response)
        return (await handler.add_readable_parts(request, response)).SerializeToString()

    async def _get_public_response(self, handler: InsightHandler, request: Message) -> Message:
        """Return the cached response that all non-root users share, so that their requests stay
        cheap however many there are."""
        local = bool(getattr(request, "local", False))
        cached = self._public_responses.get((handler.method, local))
        if cached is None:
            default_request = type(request)()
            if local:
                default_request.local = True  # type: ignore[attr-defined]
            cached = CachedResult(
                self.context.loop, lambda: handler.build_public_response(default_request)
            )
            self._public_responses[handler.method, local] = cached
        return await cached.get()

    async def handle_peer_request(self, method: str, body: bytes) -> HttpResponseTuple:
        """Respond to another member with this member's local data."""
        handler = self._handlers.get(method)
        if handler is None or not handler.allows_peer_requests:
            return 404, b"404 page not found\n", []
        try:
            request = handler.request_type.FromString(body)
        except DecodeError:
            return 400, b"error unmarshalling request", []
        response = await handler.handle_local(request)
        return 200, response.SerializeToString(), [("Content-Type", "application/protobuf")]
