"""Checks whether watches received what etcd guarantees.

The guarantees (etcd's "KV API guarantees"), by the names that `WatchGuaranteeViolation` uses:

=============  ===================================================================================
ordered        events arrive in the order of their revisions
unique         no event arrives twice
reliable       no event between the first and the last one is missing
atomic         all events of a revision arrive in one response, or in the fragments of one
resumable      a watch that starts after the last event received continues there, without a gap
bookmarkable   a progress notice with a revision means that everything up to it has arrived
faithful       an event is what happened: kind, pair and, if requested, the pair before
=============  ===================================================================================

The caller supplies what really happened. This can come from the order that `linearizability.check`
finds, from a member's own store, or from another watch that you trust.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvorum.testing.history import Event, is_key_in_range

EventsByRevision = Mapping[int, Sequence[Event]]
"""All events of each revision, in the order of its transaction, each with its previous pair."""
PREV_KV_MISMATCH_TEXT: Final = "has a different previous pair than"
"""Part of the text of violations that a compaction may cause."""


@dataclass(frozen=True, slots=True)
class Response:
    """A message that a watch received.

    ``revision`` is the revision in the header. A response without events confirms that the watch
    was created, reports progress, or ends the watch (``canceled`` is set). If the watch ended
    because it requested compacted revisions, ``compacted`` is the first revision at which it could
    start. ``fragment`` says that the rest of this response follows.
    """

    revision: int
    events: tuple[Event, ...] = ()
    created: bool = False
    canceled: bool = False
    compacted: int = 0
    fragment: bool = False


@dataclass(slots=True)
class Watch:
    """The parameters of a watch, and its responses in the order in which they arrived.

    ``start`` is its first revision, or 0 for the next one. ``resumes`` is an earlier watch that
    this one continues, from the revision after the last one reported there.
    """

    key: bytes
    end: bytes = b""
    start: int = 0
    prev: bool = False
    puts: bool = True
    deletes: bool = True
    resumes: Watch | None = None
    name: str = ""
    responses: list[Response] = field(default_factory=list)

    def matches_event(self, event: Event) -> bool:
        """Whether the watch has requested this event, based on its key and kind."""
        kind_matches = self.puts if event.kind == "put" else self.deletes
        return kind_matches and is_key_in_range(event.kv.key, self.key, self.end)

    def events(self) -> Iterator[Event]:
        """Yield all events that arrived, in order."""
        for response in self.responses:
            yield from response.events

    def get_last_revision(self) -> int:
        """Return the highest revision of an event or progress notice that arrived, or 0 if there
        was none. The watch claims to have reported everything up to it."""
        revisions = [event.kv.mod for event in self.events()]
        return max(
            [*revisions, *(r.revision for r in self.responses if is_progress_notification(r))],
            default=0,
        )

    def get_resume_revision(self) -> int:
        """Return the revision at which a watch that continues this one must start."""
        return self.get_last_revision() + 1 if self.get_last_revision() else self.start


class WatchGuaranteeViolation(NamedTuple):
    """A broken guarantee: its name, the watch, and what happened."""

    guarantee: str
    watch: str
    description: str

    def __str__(self) -> str:
        return f"watch {self.watch} is not {self.guarantee}: {self.description}"


MAX_VIOLATIONS_PER_WATCH: Final = 10
"""The maximum number of violations reported for one watch. Usually, the first one causes the
others."""


def is_progress_notification(response: Response) -> bool:
    """Whether a response is a progress notification."""
    return not (response.events or response.created or response.canceled or response.fragment)


def check_watch(
    watch: Watch, writes: EventsByRevision, *, until: int = 0
) -> list[WatchGuaranteeViolation]:
    """Return the guarantees that a watch has broken, given everything that happened (``writes``).

    With ``until``, the watch must have reported everything up to that revision. Use this for a
    watch that existed until the end and had enough time. Otherwise, only the revisions up to the
    last one that arrived are checked.
    """
    violations: list[tuple[str, str]] = []
    for check in (_check_event_order, _check_atomicity, _check_progress_notifications):
        violations += check(watch)
    violations += _check_events_match_writes(watch, writes)
    violations += _check_no_missing_events(watch, writes, until)
    violations += _check_resumption(watch)
    name = watch.name or f"{watch.key!r}"
    return [
        WatchGuaranteeViolation(guarantee, name, description)
        for guarantee, description in violations[:MAX_VIOLATIONS_PER_WATCH]
    ]


def check_watches(
    watches: Sequence[Watch], writes: EventsByRevision, *, until: int = 0
) -> list[WatchGuaranteeViolation]:
    """Check several watches in the same way as `check_watch`."""
    return [violation for watch in watches for violation in check_watch(watch, writes, until=until)]


ViolationIterator = Iterator[tuple[str, str]]
"""Broken guarantees, each with what happened."""


def _check_event_order(watch: Watch) -> ViolationIterator:
    seen: set[tuple[int, bytes]] = set()
    last = 0
    for event in watch.events():
        event_id = (event.kv.mod, event.kv.key)
        if event_id in seen:
            yield "unique", f"{event} arrived twice"
        elif event.kv.mod < last:
            yield "ordered", f"{event} arrived after revision {last}"
        seen.add(event_id)
        last = max(last, event.kv.mod)


def _check_atomicity(watch: Watch) -> ViolationIterator:
    """All fragments of a response count as one response. The last fragment is not marked."""
    response_index = 0  # the number of the response, not counting fragments
    seen: dict[int, int] = {}
    for response in watch.responses:
        for revision in sorted({event.kv.mod for event in response.events}):
            if seen.setdefault(revision, response_index) != response_index:
                yield "atomic", f"the events of revision {revision} arrived in several responses"
        response_index += not response.fragment


def _check_progress_notifications(watch: Watch) -> ViolationIterator:
    """After a notice with a revision, no event up to that revision may arrive."""
    bookmark = 0
    for response in watch.responses:
        for event in response.events:
            if event.kv.mod <= bookmark:
                yield "bookmarkable", f"{event} arrived after the notice of revision {bookmark}"
        if is_progress_notification(response):
            if response.revision < bookmark:
                description = (
                    f"a notice of revision {response.revision} arrived after that of {bookmark}"
                )
                yield "bookmarkable", description
            bookmark = max(bookmark, response.revision)


def _check_events_match_writes(watch: Watch, writes: EventsByRevision) -> ViolationIterator:
    for event in watch.events():
        writes_by_key = {write.kv.key: write for write in writes.get(event.kv.mod, ())}
        expected = writes_by_key.get(event.kv.key)
        if expected is None:
            yield "faithful", f"{event} never happened"
        elif not watch.matches_event(event):
            yield "faithful", f"{event} was not requested"
        elif (event.kind, event.kv) != (expected.kind, expected.kv):
            yield "faithful", f"{event} was reported, but {expected} happened"
        elif watch.prev and event.prev != expected.prev:
            yield "faithful", f"{event} {PREV_KV_MISMATCH_TEXT} {expected}"
        if event.kv.mod < watch.start:
            yield "faithful", f"{event} is older than the start at {watch.start}"


def _check_no_missing_events(
    watch: Watch, writes: EventsByRevision, until: int
) -> ViolationIterator:
    """Every event up to the last one that arrived, the last notice, and ``until`` must have
    arrived."""
    last_received = watch.get_last_revision()
    first = watch.start or _get_creation_revision(watch) + 1
    received = {(event.kv.mod, event.kv.key) for event in watch.events()}
    ended = any(response.canceled for response in watch.responses)
    # A watch that has ended need not report what came later.
    last = last_received if ended else max(last_received, until)
    # The watch was never created, so it is unknown where it starts.
    if first <= 0:
        return
    for revision in range(first, last + 1):
        for event in writes.get(revision, ()):
            if watch.matches_event(event) and (revision, event.kv.key) not in received:
                bookmarked = any(
                    r.revision >= revision for r in watch.responses if is_progress_notification(r)
                )
                yield "bookmarkable" if bookmarked else "reliable", f"{event} never arrived"


def _get_creation_revision(watch: Watch) -> int:
    """Return the revision in the response that created the watch, or -1 if there was none."""
    return next((r.revision for r in watch.responses if r.created), -1)


def _check_resumption(watch: Watch) -> ViolationIterator:
    """Two watches, of which the second continues the first, must be equivalent to a single one:
    without gaps and duplicates. In a longer chain, each watch is checked with the one before it."""
    previous = watch.resumes
    if previous is None:
        return
    if watch.start != previous.get_resume_revision():
        yield (
            "resumable",
            f"it starts at {watch.start}, but the previous watch ended at"
            f" {previous.get_last_revision()}",
        )
    last = max((event.kv.mod for event in previous.events()), default=0)
    for event in watch.events():
        if event.kv.mod <= last:
            yield (
                "resumable",
                f"{event} had already arrived at the previous watch, which ended at {last}",
            )
