"""The results of a survey of queues."""

from __future__ import annotations

from typing import NamedTuple

from kvorum._wire.pb import insightpb as pb


class Moment(NamedTuple):
    """So many seconds after a revision was written, or after 1970 if the revision is 0."""

    revision: int
    seconds: float = 0


class QueueReport(NamedTuple):
    queue: pb.Queue
    """Without the ages, because only the members know when a revision was written."""
    waiting_since: list[Moment]
    """One of these is when the oldest job began to wait."""
    last_served: int | None = None
    """If no worker is in sight, the last revision that shows one, or 0."""


class Survey(NamedTuple):
    sources: list[bytes]
    """The prefixes that a user must be allowed to read to see this."""
    queues: list[QueueReport]
    workers: list[pb.Worker]
