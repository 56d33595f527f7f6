"""Messages with the data that the sidecar process cannot read from files. The server process sends
a report once per second, and before each request that it forwards.

They are sent as ordinary tuples, because ``marshal`` does not support named tuples.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember

OUTCOME_REJECTED, OUTCOME_EMPTY, OUTCOME_OK = range(3)
"""The outcome of a request in the log: rejected, applied with an empty response, or applied with
any other response."""
LARGE_MESSAGE_BYTES: Final = 64 * 1024
"""Requests and responses of at least this size are always reported, not sampled."""
MEMBER_CHANGED: Final = "member"
LEADER_CHANGED: Final = "leader"
MANY_KEYS_CHANGED: Final = "keys"
RECORD_REPAIRED: Final = "mended"
AUTOPILOT_EVENT: Final = "autopilot"
"""Kinds of `ClusterEvent`. The others are kinds of requests."""


class RevisionAuthorBatch(NamedTuple):
    """The authors of the revisions from ``first_revision`` on. ``writer_indexes`` has two bytes per
    revision: an index into ``writers``, or 0 if the writer is unknown. ``time`` is when this member
    received the entries, in Unix milliseconds. ``is_timely`` means that they arrived without delay.
    """

    first_revision: int
    time: int
    is_timely: bool
    writer_indexes: bytes
    writers: list[tuple[str, str]]
    """Users and addresses. The first one is not used."""


class SampledRpcRecord(NamedTuple):
    """A sampled call, or part of a stream. It represents ``calls`` similar ones.

    ``path`` is the method's path, and ``key`` the beginning of the first key in the request.
    ``received`` and ``sent`` are in bytes. ``steps`` lists the slow steps, with their durations in
    seconds.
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
    """A request in the log that affects more than keys, or another event. ``time`` is in Unix
    seconds.

    For a request, ``content`` is the encoded entry. For the other kinds, it is:

    - `MEMBER_CHANGED`: the kind of change, the member's ID and its peer URLs
    - `LEADER_CHANGED`: the leader's ID (0: none), the term, whether this member leads, and whether
      leadership was transferred to it
    - `RECORD_REPAIRED`: the revision of a corrupt record, and the member that supplied a copy
    - `AUTOPILOT_EVENT`: a text, and whether it is a warning
    - `MANY_KEYS_CHANGED`: the number of keys that similar requests changed in a second, "wrote",
      "deleted" or "changed", and the keys' common prefix. The other fields are the first request's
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


class ServerActivityReport(NamedTuple):
    """Everything since the last report. ``time`` is in Unix seconds. If ``sequence`` is not the
    next one, reports were dropped because the sidecar did not keep up. ``is_complete`` is whether
    ``events`` and ``leases`` have everything."""

    sequence: int
    time: float
    is_complete: bool
    revision: int
    writes: list[RevisionAuthorBatch]
    sampled: list[SampledRpcRecord]
    exact: list[SampledRpcRecord]
    """All large messages and all stream traffic, without sampling."""
    slow_calls: list[SampledRpcRecord]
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
    major_faults: int
    """How often the event loop has waited for a page to be read from disk since the start."""
    put_bytes: int
    """The total size of the keys and values that were put since the start."""
    heard: list[int]
    """The other members that have sent anything in the last second."""
    members: list[ClusterMember] | None
    """All members, if they may have changed."""
    leader: int
    """0 if there is none. A sidecar that starts late may not receive the event of the election."""
    is_leader: bool


def decode_activity_report(message: tuple[Any, ...]) -> ServerActivityReport:
    """Return a report that was received as plain tuples."""
    report = ServerActivityReport(*message)
    members = report.members
    return report._replace(
        writes=[RevisionAuthorBatch(*row) for row in report.writes],
        sampled=[SampledRpcRecord(*row) for row in report.sampled],
        exact=[SampledRpcRecord(*row) for row in report.exact],
        slow_calls=[SampledRpcRecord(*row) for row in report.slow_calls],
        events=[ClusterEvent(*row) for row in report.events],
        leases=[LeaseEvent(*row) for row in report.leases],
        members=None if members is None else [ClusterMember(*row) for row in members],
    )


class ServerStatus(NamedTuple):
    """The server's current state, which the sidecar needs to respond to clients. Sizes are in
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
    is_quota_reduced: bool
    """Whether the quota is lower than configured, to leave space for the index."""
    compacted: int
    """The revision of the last compaction."""
    memory: int
    wal_stall_seconds: float
    """Seconds for which the log's disk has not responded."""
    exit_reports: list[bytes]
    """The encoded exit reports of other members."""
    last_entry: tuple[int, int]
    """The term and the index of the last entry in the log."""
    contacts: dict[MemberID, tuple[bool, float]]
    """For each member: whether there is a connection to it, and the seconds since it last acted as
    this member's leader or follower. These are negative if it never has."""
    integrity: bytes = b""
    """An encoded ``insightpb.Integrity``."""
    autopilot: bytes = b""
    """An encoded ``insightpb.AutopilotReport``, or empty if the autopilot is off."""
