"""What the clients of one resource type saw. A resource version is a revision of the store."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, NamedTuple

ChangeType = Literal["ADDED", "MODIFIED", "DELETED"]
Outcome = Literal["acknowledged", "rejected", "unknown"]


class ObjectVersion(NamedTuple):
    name: str
    revision: int
    write_id: int
    """The index in `History.writes` of the last write to the object, which a label holds."""


class Write(NamedTuple):
    type: ChangeType
    name: str
    outcome: Outcome
    revision: int = 0
    """0 if the write was not acknowledged, and for deletions, whose responses have no revision."""
    error: str = ""


class WatchEvent(NamedTuple):
    type: ChangeType | Literal["BOOKMARK"]
    object: ObjectVersion


class Listing(NamedTuple):
    """All pages of a consistent list."""

    revision: int
    objects: list[ObjectVersion]
    prior_writes: int
    """How many writes had finished before the first page was requested."""
    pages: int = 1


@dataclass
class WatchSession:
    """A list and the events after it. It survives reconnections, and ends with 410 Gone."""

    start: Listing
    events: list[WatchEvent] = field(default_factory=list)
    expired_early: bool = False
    """Whether the store still had the revision that it reported as compacted."""

    @property
    def end_revision(self) -> int:
        """The revision up to which the server claims to have sent every event."""
        return max([self.start.revision, *(event.object.revision for event in self.events)])


@dataclass
class History:
    """Writes are sequential and never reuse a name. After an error, an object is left alone."""

    writes: list[Write] = field(default_factory=list)
    listings: list[Listing] = field(default_factory=list)
    sessions: list[WatchSession] = field(default_factory=list)
