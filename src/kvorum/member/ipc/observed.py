"""What the sidecar process cannot read from files. The server process reports it once per second,
and before each question that it passes on.

On the connection, all of these are plain tuples, because ``marshal`` does not support named ones.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvorum.common.types import MemberID
from kvorum.member.membership import ClusterMember

REFUSED, EMPTY, DONE = range(3)
"""The outcome of a request in the log: refused, or applied with an empty or another response."""
HEAVY: Final = 64 * 1024
"""Every request or response of at least this many bytes is reported, and not only some."""
MEMBER_CHANGED: Final = "member"
LEADER_CHANGED: Final = "leader"
MANY_CHANGED: Final = "keys"
MENDED: Final = "mended"
"""Kinds of `News`. The others are kinds of requests."""


class ReportedWrites(NamedTuple):
    """Who wrote the revisions from ``first`` on. ``numbers`` has two bytes for each of them: an
    index of ``writers``, or 0 if the writer is unknown. ``time`` is in Unix milliseconds, and was
    when this member received the entries. ``is_new`` is whether that was without delay."""

    first: int
    time: int
    is_new: bool
    numbers: bytes
    writers: list[tuple[str, str]]
    """Users and addresses. The first one is not used."""


class Sample(NamedTuple):
    """A call that was examined, or a part of a stream. It represents ``calls`` similar ones.

    ``path`` is that of the method, and ``key`` the beginning of the first key in the request.
    ``received`` and ``sent`` are bytes. ``steps`` is what took long, with its duration in seconds.
    """

    path: str
    user: str
    address: str
    key: bytes
    calls: int
    received: int
    sent: int
    seconds: float = 0.0
    code: int = 0
    is_range: bool = False
    steps: list[tuple[str, float]] = []  # noqa: RUF012 - never changed


class News(NamedTuple):
    """A request in the log that is not only about keys, or another event. ``time`` is in Unix
    seconds.

    ``content`` is the encoded entry of a request. For the other kinds, it is:

    - `MEMBER_CHANGED`: the kind of change, the member's ID and its peer URLs
    - `LEADER_CHANGED`: the leader's ID (0: none), the term, and whether this member leads, and was
      asked to
    - `MENDED`: the revision of a record that was damaged, and the member that had a copy
    - `MANY_CHANGED`: the number of keys that a request has changed, how many of those that were
      looked at were deleted, the number of these, and the first and the last of them
    """

    time: float
    kind: str
    content: Any
    user: str = ""
    revision: int = 0
    outcome: int = DONE


class LeaseNews(NamedTuple):
    """A lease was granted or, if ``ttl`` is 0, has ended. ``revision`` was the store's revision."""

    revision: int
    id: int
    ttl: int
    user: str


class Observed(NamedTuple):
    """Everything since the last report. ``time`` is in Unix seconds. If ``number`` is not the next
    one, reports were dropped because the sidecar did not keep up. ``is_complete`` is whether
    ``news`` and ``leases`` have everything."""

    number: int
    time: float
    is_complete: bool
    revision: int
    writes: list[ReportedWrites]
    sampled: list[Sample]
    exact: list[Sample]
    """Large messages, and what streams have transferred: all of them, and not only a sample."""
    late: list[Sample]
    """Calls that were slow enough to be logged."""
    ended: dict[str, int]
    """Finished calls by method."""
    news: list[News]
    leases: list[LeaseNews]
    syncs: list[float]
    """Durations of the log's syncs in seconds."""
    calls: float
    """Calls since the start of the member."""
    cpu: float
    """CPU time of the server process since its start, in seconds."""
    put_bytes: int
    """The total size of the keys and values that were put since the start."""
    connected: list[int]
    """The other members to which there is a working connection."""
    members: list[ClusterMember] | None
    """All members, if they may have changed."""


def read_report(message: tuple[Any, ...]) -> Observed:
    """Return a report that was received as plain tuples."""
    report = Observed(*message)
    members = report.members
    return report._replace(
        writes=[ReportedWrites(*one) for one in report.writes],
        sampled=[Sample(*one) for one in report.sampled],
        exact=[Sample(*one) for one in report.exact],
        late=[Sample(*one) for one in report.late],
        news=[News(*one) for one in report.news],
        leases=[LeaseNews(*one) for one in report.leases],
        members=None if members is None else [ClusterMember(*one) for one in members],
    )


class Status(NamedTuple):
    """The server's state at this moment, for the answers to clients' questions. Sizes are in
    bytes."""

    leader: MemberID
    is_leader: bool
    term: int
    committed: int
    applied: int
    revision: int
    matches: dict[MemberID, int]
    """For the leader: the last entry that each member has in its log, if known."""
    alarms: list[tuple[int, int]]
    """The member's ID and the number of each alarm."""
    size: int
    used: int
    """The part of ``size`` that contains data."""
    quota: int
    compacted: int
    """The revision of the last compaction."""
    memory: int
    log_waits: float
    """Seconds for which the log's disk has not responded."""
    last_words: list[bytes]
    """The encoded last words of other members."""
    last_entry: tuple[int, int]
    """The term and the index of the last entry in the log."""
    contacts: dict[MemberID, tuple[bool, float]]
    """For each member: whether there is a connection to it, and the seconds since it last acted as
    this member's leader or follower. These are negative if it never has."""
    integrity: bytes = b""
    """An encoded ``insightpb.Integrity``."""
