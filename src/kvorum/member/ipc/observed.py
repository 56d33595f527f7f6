"""What the sidecar process cannot read from files. The server process reports it once per second,
and before each question that it passes on.

On the connection, all of these are plain tuples, because ``marshal`` does not support named ones.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvorum.common.types import MemberID
from kvorum.member.membership import ClusterMember

OUTCOME_REJECTED, OUTCOME_EMPTY, OUTCOME_OK = range(3)
"""The outcome of a request in the log: refused, or applied with an empty or another response."""
LARGE_MESSAGE_BYTES: Final = 64 * 1024
"""Every request or response of at least this many bytes is reported, and not only some."""
MEMBER_CHANGED: Final = "member"
LEADER_CHANGED: Final = "leader"
MANY_KEYS_CHANGED: Final = "keys"
RECORD_REPAIRED: Final = "mended"
"""Kinds of `ClusterEvent`. The others are kinds of requests."""


class RevisionAuthorBatch(NamedTuple):
    """Who wrote the revisions from ``first_revision`` on. ``writer_indexes`` has two bytes for each of them: an
    index of ``writers``, or 0 if the writer is unknown. ``time`` is in Unix milliseconds, and was
    when this member received the entries. ``is_timely`` is whether that was without delay."""

    first_revision: int
    time: int
    is_timely: bool
    writer_indexes: bytes
    writers: list[tuple[str, str]]
    """Users and addresses. The first one is not used."""


class RpcSample(NamedTuple):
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


class ClusterEvent(NamedTuple):
    """A request in the log that is not only about keys, or another event. ``time`` is in Unix
    seconds.

    ``content`` is the encoded entry of a request. For the other kinds, it is:

    - `MEMBER_CHANGED`: the kind of change, the member's ID and its peer URLs
    - `LEADER_CHANGED`: the leader's ID (0: none), the term, and whether this member leads, and was
      asked to
    - `RECORD_REPAIRED`: the revision of a record that was damaged, and the member that had a copy
    - `MANY_KEYS_CHANGED`: the number of keys that a request has changed, how many of those that were
      looked at were deleted, the number of these, and the first and the last of them
    """

    time: float
    kind: str
    content: Any
    user: str = ""
    revision: int = 0
    outcome: int = OUTCOME_OK


class LeaseEvent(NamedTuple):
    """A lease was granted or, if ``ttl`` is 0, has ended. ``revision`` was the store's revision."""

    revision: int
    id: int
    ttl: int
    user: str


class ActivityReport(NamedTuple):
    """Everything since the last report. ``time`` is in Unix seconds. If ``sequence`` is not the next
    one, reports were dropped because the sidecar did not keep up. ``is_complete`` is whether
    ``events`` and ``leases`` have everything."""

    sequence: int
    time: float
    is_complete: bool
    revision: int
    writes: list[RevisionAuthorBatch]
    sampled: list[RpcSample]
    exact: list[RpcSample]
    """Large messages, and what streams have transferred: all of them, and not only a sample."""
    slow_calls: list[RpcSample]
    """Calls that were slow enough to be logged."""
    finished_calls: dict[str, int]
    """Finished calls by method."""
    events: list[ClusterEvent]
    leases: list[LeaseEvent]
    fsync_durations: list[float]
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


def decode_activity_report(message: tuple[Any, ...]) -> ActivityReport:
    """Return a report that was received as plain tuples."""
    report = ActivityReport(*message)
    members = report.members
    return report._replace(
        writes=[RevisionAuthorBatch(*row) for row in report.writes],
        sampled=[RpcSample(*row) for row in report.sampled],
        exact=[RpcSample(*row) for row in report.exact],
        slow_calls=[RpcSample(*row) for row in report.slow_calls],
        events=[ClusterEvent(*row) for row in report.events],
        leases=[LeaseEvent(*row) for row in report.leases],
        members=None if members is None else [ClusterMember(*row) for row in members],
    )


class ServerStatus(NamedTuple):
    """The server's state at this moment, for the answers to clients' questions. Sizes are in
    bytes."""

    leader: MemberID
    is_leader: bool
    term: int
    committed: int
    applied: int
    revision: int
    match_indexes: dict[MemberID, int]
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
    wal_stall_seconds: float
    """Seconds for which the log's disk has not responded."""
    exit_reports: list[bytes]
    """The encoded last words of other members."""
    last_entry: tuple[int, int]
    """The term and the index of the last entry in the log."""
    contacts: dict[MemberID, tuple[bool, float]]
    """For each member: whether there is a connection to it, and the seconds since it last acted as
    this member's leader or follower. These are negative if it never has."""
    integrity: bytes = b""
    """An encoded ``insightpb.Integrity``."""
