"""Implements the Events RPC: what has changed, according to all members."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, islice
from typing import Final

from kvorum._operations.sidecar.insight.event_log import MAX_EVENTS, ClusterEventRecord
from kvorum._operations.sidecar.insight.field_visibility import redact_message
from kvorum._operations.sidecar.insight.handlers.base import FanOutHandler
from kvorum._operations.sidecar.insight.peer_client import PeerResult
from kvorum._wire.pb import insightpb as pb

DEFAULT_LIMIT: Final = 1000
MAX_START_DIFFERENCE_MS: Final = 5000
"""Members that start together are this far apart at most, and have forgotten nothing."""


class ClusterEventsHandler(FanOutHandler):
    """Returns each event once, the newest first. Its time is that of the member that saw it first,
    because a member that was down sees it later."""

    method = "Events"
    request_type = pb.EventsRequest

    async def handle_local(self, request: pb.EventsRequest) -> pb.EventsResponse:
        log = self.insight.events
        # An outage is recorded some seconds after its start.
        events = sorted(log.events, key=lambda event: event.time)
        response = select_events(map(event_to_proto, reversed(events)), request)
        response.start = round(log.start * 1000)
        return response

    def merge_responses(
        self, request: pb.EventsRequest, responses: Sequence[pb.EventsResponse]
    ) -> pb.EventsResponse:
        events = deduplicate_events(chain.from_iterable(response.events for response in responses))
        merged = select_events(events, request)
        merged.more |= any(response.more for response in responses)
        # Members of earlier releases do not report it.
        if starts := [response.start for response in responses if response.HasField("start")]:
            merged.start = min(starts)
        return merged

    def merge_peer_results(
        self,
        request: pb.EventsRequest,
        local_response: pb.EventsResponse,
        results: Sequence[PeerResult],
    ) -> pb.EventsResponse:
        merged = super().merge_peer_results(request, local_response, results)
        assert isinstance(merged, pb.EventsResponse)
        starts = {self.context.config.name: local_response.start}
        for result in results:
            if isinstance(result.response, pb.EventsResponse):
                starts[result.member.name or f"{result.member.id:x}"] = result.response.start
        for name, start in sorted(starts.items()):
            if start > merged.start + MAX_START_DIFFERENCE_MS:
                merged.gaps.add(name=name, before=start)
        return merged

    async def build_public_response(self, request: pb.EventsRequest) -> pb.EventsResponse:
        full_response = await super().handle(request)
        assert isinstance(full_response, pb.EventsResponse)
        # The texts of other events name users and keys, which not everybody may see.
        allowed = [
            event
            for event in full_response.events
            if event.kind in _PUBLIC_EVENT_KINDS and not event.user
        ]
        # All requests are served from this response, so older events are out of their reach.
        start = full_response.events[-1].time if full_response.more else full_response.start
        response = pb.EventsResponse(events=allowed, silent=full_response.silent, start=start)
        response.gaps.extend(gap for gap in full_response.gaps if gap.before > start)
        redact_message(self.access_level, response)
        return response

    def filter_public_response(
        self, request: pb.EventsRequest, public_response: pb.EventsResponse
    ) -> pb.EventsResponse:
        response = select_events(public_response.events, request)
        response.silent.extend(public_response.silent)
        response.gaps.extend(public_response.gaps)
        response.start, response.restricted = public_response.start, True
        return response


_PUBLIC_EVENT_KINDS: Final = (pb.Event.MEMBERS, pb.Event.SPACE, pb.Event.AUTOPILOT)


def event_to_proto(event: ClusterEventRecord) -> pb.Event:
    """Convert an event to its message, which has the same fields but a different unit of time."""
    fields = {name: getattr(event, name) for name in pb.Event.DESCRIPTOR.fields_by_name}
    return pb.Event(**{**fields, "time": round(event.time * 1000)})


def deduplicate_events(events: Iterable[pb.Event]) -> list[pb.Event]:
    """Return each event once, the newest first."""
    by_id: dict[str, pb.Event] = {}
    for event in events:
        existing = by_id.setdefault(event.id, event)
        if existing is not event:
            earliest = min(existing.time, event.time)
            # Some members know more details than others.
            if len(event.text) > len(existing.text):
                by_id[event.id] = existing = event
            existing.time = earliest
    return sorted(by_id.values(), key=lambda event: -event.time)


def select_events(events: Iterable[pb.Event], request: pb.EventsRequest) -> pb.EventsResponse:
    """Return the events that match a request. ``events`` must have the newest first."""
    until = request.until or float("inf")
    limit = min(request.limit, MAX_EVENTS) if request.limit > 0 else DEFAULT_LIMIT
    matching = (event for event in events if request.since <= event.time <= until)
    selected = list(islice(matching, limit + 1))
    return pb.EventsResponse(events=selected[:limit], more=len(selected) > limit)
