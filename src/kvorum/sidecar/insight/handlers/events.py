"""Implements the Events RPC: what has changed, according to all members."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, islice
from typing import Final

from kvorum.pb import insightpb as pb
from kvorum.sidecar.insight.event_log import MAX_EVENTS, ClusterEventRecord
from kvorum.sidecar.insight.field_visibility import redact_message
from kvorum.sidecar.insight.handlers.base import FanOutHandler

DEFAULT_LIMIT: Final = 1000


class ClusterEventsHandler(FanOutHandler):
    """Returns each event once, the newest first. Its time is that of the member that saw it first,
    because a member that was down sees it later."""

    method = "Events"
    request_type = pb.EventsRequest

    async def handle_local(self, request: pb.EventsRequest) -> pb.EventsResponse:
        events = map(event_to_proto, reversed(self.insight.events.events))
        return pb.EventsResponse(events=filter_events(events, request))

    def merge_responses(
        self, request: pb.EventsRequest, responses: Sequence[pb.EventsResponse]
    ) -> pb.EventsResponse:
        events = deduplicate_events(chain.from_iterable(response.events for response in responses))
        return pb.EventsResponse(events=filter_events(events, request))

    async def build_public_response(self, request: pb.EventsRequest) -> pb.EventsResponse:
        full_response = await super().handle(request)
        assert isinstance(full_response, pb.EventsResponse)
        # The texts of other events name users and keys, which not everybody may see.
        allowed = [
            event
            for event in full_response.events
            if event.kind in _PUBLIC_EVENT_KINDS and not event.user
        ]
        response = pb.EventsResponse(events=allowed, silent=full_response.silent)
        redact_message(self.access_level, response)
        return response

    def filter_public_response(
        self, request: pb.EventsRequest, public_response: pb.EventsResponse
    ) -> pb.EventsResponse:
        return pb.EventsResponse(
            events=filter_events(public_response.events, request), silent=public_response.silent
        )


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


def filter_events(events: Iterable[pb.Event], request: pb.EventsRequest) -> list[pb.Event]:
    """Return the events that match a request. ``events`` must have the newest first."""
    until = request.until or float("inf")
    matching = (event for event in events if request.since <= event.time <= until)
    return list(islice(matching, min(request.limit or DEFAULT_LIMIT, MAX_EVENTS)))
