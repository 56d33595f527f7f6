"""Base classes for the Insight service's RPC handlers."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Generator, Sequence
from time import perf_counter
from typing import Any, ClassVar, Final, TypeVar

from google.protobuf.message import Message

from kvorum._operations.sidecar.insight.field_visibility import AccessLevel, redact_message
from kvorum._operations.sidecar.insight.peer_client import PeerResult
from kvorum._operations.sidecar.insight.state import InsightState

T = TypeVar("T")
CooperativeTask = Generator[None, None, T]
"""Creates a response. Other requests can be handled at each ``yield``."""

MAX_ROWS: Final = 1000
"""Maximum number of rows in a response, even if the request has a higher limit."""
MAX_RESPONSE_BYTES: Final = 1 << 20
"""Maximum size of all keys in a response, and also of all values, in bytes. A response has at least
one row, even if that row is larger."""
TIME_SLICE_SECONDS: Final = 0.01
"""Seconds after which other requests are allowed to run."""


def clamp_limit(limit: int, default: int) -> int:
    """Return the number of rows for a request's ``limit``, or ``default`` if it has none."""
    return min(limit, MAX_ROWS) if limit > 0 else default


async def run_in_time_slices(steps: CooperativeTask[T]) -> T:
    """Run a generator to its end, and return its result."""
    while True:
        deadline = perf_counter() + TIME_SLICE_SECONDS
        try:
            while perf_counter() < deadline:
                next(steps)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        await asyncio.sleep(0)


class InsightHandler(ABC):
    """Handles one ``method``. If ``allows_peer_requests`` is set, other members may call it,
    without a permission check."""

    method: ClassVar[str]
    request_type: ClassVar[type[Message]]
    allows_peer_requests: ClassVar[bool] = False
    access_level: ClassVar[AccessLevel] = AccessLevel.USERS
    """What users other than root may see, if they may call the method."""

    def __init__(self, insight: InsightState) -> None:
        self.insight = insight
        self.context = insight.context

    @abstractmethod
    async def handle_local(self, request: Any) -> Message:
        """Return what this member knows, without querying others."""

    async def handle(self, request: Any) -> Message:
        """Return the complete response."""
        return await self.handle_local(request)

    async def build_public_response(self, request: Any) -> Message:
        """Return what every user may see. Only ``local`` can be set in the request."""
        response = await self.handle(request)
        redact_message(AccessLevel.USERS, response)
        return response

    def filter_public_response(self, request: Any, public_response: Any) -> Message:
        """Return the part of the cached public response that matches a request."""
        return public_response  # type: ignore[no-any-return]

    async def add_readable_parts(self, request: Any, response: Any) -> Message:
        """Return a client's response with what depends on its roles, and so cannot be shared."""
        return response  # type: ignore[no-any-return]


class FanOutHandler(InsightHandler):
    """A handler that merges the responses of all members, unless the request has ``local``."""

    allows_peer_requests = True

    @abstractmethod
    def merge_responses(self, request: Any, responses: Sequence[Any]) -> Message:
        """Merge the responses of the members. This member's response is first."""

    def merge_peer_results(
        self, request: Any, local_response: Any, results: Sequence[PeerResult]
    ) -> Message:
        """Merge this member's response with the others, and list the members that did not respond,
        if the message has a field for them."""
        responses = [result.response for result in results if result.response is not None]
        response = self.merge_responses(request, [local_response, *responses])
        silent: Any = getattr(response, "silent", None)
        for result in results if silent is not None else ():
            if result.response is None:
                name = result.member.name or f"{result.member.id:x}"
                silent.add(member=result.member.id, name=name, reason=result.error)
        return response

    async def handle(self, request: Any) -> Message:
        local_response = await self.handle_local(request)
        if request.local:
            return local_response
        peer_request = type(request)()
        peer_request.CopyFrom(request)
        # Otherwise, each of them would query all others in turn.
        peer_request.local = True
        results = await self.insight.peers.query_all_peers(
            self.method, peer_request, type(local_response)
        )
        return self.merge_peer_results(request, local_response, results)
