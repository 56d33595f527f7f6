"""The values that raft works with: entries, messages, states and configuration changes.

They mirror etcd's ``raftpb`` package field by field. All except ``Entry`` and ``Message`` are
immutable, so they can be shared without copying. An ``Entry`` changes only once, when a leader sets
its term and index. After that, the unstable log, the storage, messages and the batch to be applied
all share it, so it must not be modified.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from kvorum._common.types import Index, MemberID, Term

NONE: Final = MemberID(0)
"""No member: no leader, no vote, no transferee."""

NO_LIMIT: Final = (1 << 64) - 1
"""As a size limit: unlimited. As an index: after every entry."""

MAX_MEMBER_ID: Final = MemberID((1 << 64) - 3)
"""etcd reserves the two highest IDs for the threads of a member's storage."""

NO_TERM: Final = Term(0)
NO_INDEX: Final = Index(0)


class EtcdLogNameEnum(IntEnum):
    """An enumeration whose values print as in etcd's logs, such as ``MsgVoteResp``.

    The values are the numbers used in the wire format.
    """

    @property
    def label(self) -> str:
        return _LABEL_PREFIXES[type(self).__name__] + self.name.title().replace("_", "")

    def __str__(self) -> str:
        return self.label

    def __format__(self, spec: str) -> str:
        # f-strings call this method. The one that IntEnum inherits from int would print the number.
        return format(self.label, spec)


# Go has no namespaces for constants, so etcd's names begin with their type. Operators search logs
# for these names, and the test traces of etcd's raft (tests/unit/member/raft) contain them.
_LABEL_PREFIXES: Final = {
    "EntryType": "Entry",
    "MsgType": "Msg",
    "StateType": "State",
    "ProgressState": "State",
    "ConfChangeType": "ConfChange",
    "ConfChangeTransition": "ConfChangeTransition",
}


class EntryType(EtcdLogNameEnum):
    """The kind of data in an entry."""

    NORMAL = 0
    CONF_CHANGE = 1
    CONF_CHANGE_V2 = 2


class MsgType(EtcdLogNameEnum):
    """The type of a message: what it requests, or which request it responds to.

    Those in ``LOCAL_MSGS`` only reserve their numbers.
    """

    HUP = 0
    BEAT = 1
    PROP = 2
    APP = 3
    APP_RESP = 4
    VOTE = 5
    VOTE_RESP = 6
    SNAP = 7
    HEARTBEAT = 8
    HEARTBEAT_RESP = 9
    UNREACHABLE = 10
    SNAP_STATUS = 11
    CHECK_QUORUM = 12
    TRANSFER_LEADER = 13
    TIMEOUT_NOW = 14
    READ_INDEX = 15
    READ_INDEX_RESP = 16
    PRE_VOTE = 17
    PRE_VOTE_RESP = 18
    STORAGE_APPEND = 19
    STORAGE_APPEND_RESP = 20
    STORAGE_APPLY = 21
    STORAGE_APPLY_RESP = 22
    FORGET_LEADER = 23


LOCAL_MSGS: Final = frozenset(
    {
        MsgType.HUP,
        MsgType.BEAT,
        MsgType.UNREACHABLE,
        MsgType.SNAP_STATUS,
        MsgType.CHECK_QUORUM,
        MsgType.STORAGE_APPEND,
        MsgType.STORAGE_APPEND_RESP,
        MsgType.STORAGE_APPLY,
        MsgType.STORAGE_APPLY_RESP,
    }
)
"""Message types that an etcd member sends only to itself. Here, these are function calls."""

# The response of a member that has since been removed must not count toward a quorum.
RESPONSE_MSGS: Final = frozenset(
    {
        MsgType.APP_RESP,
        MsgType.VOTE_RESP,
        MsgType.HEARTBEAT_RESP,
        MsgType.READ_INDEX_RESP,
        MsgType.PRE_VOTE_RESP,
    }
)
"""Responses, which ``RawNode.step`` rejects from members that are not in the configuration."""


class StateType(EtcdLogNameEnum):
    """A member's role (section 5.1 of the Raft paper; pre-candidates: section 9.6 of the
    thesis)."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2
    PRE_CANDIDATE = 3


class ConfChangeType(EtcdLogNameEnum):
    """What a configuration change does to one member. UPDATE_NODE changes only its addresses, which
    the server stores; raft does not know them."""

    ADD_NODE = 0
    REMOVE_NODE = 1
    UPDATE_NODE = 2
    ADD_LEARNER_NODE = 3


class ConfChangeTransition(EtcdLogNameEnum):
    """Whether a configuration change uses a joint configuration (thesis, section 4.3).

    AUTO uses one only if there are several changes. After AUTO and JOINT_IMPLICIT, the leader
    leaves the joint configuration automatically. After JOINT_EXPLICIT, the server must propose to
    leave it.
    """

    AUTO = 0
    JOINT_IMPLICIT = 1
    JOINT_EXPLICIT = 2


class EntryID(NamedTuple):
    """The term and index of an entry.

    If two logs contain the same ID, they are identical up to that entry (section 5.3). The term
    comes first so that IDs compare in the way that section 5.4.1 compares the ends of two logs: the
    later term wins, and within a term the higher index.
    """

    term: Term
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used


class Entry:
    """One log entry.

    ``local`` is an object that the proposer attaches, such as the decoded request. It is never
    encoded, so only the proposing member has it.
    """

    def __init__(
        self,
        term: Term = NO_TERM,
        index: Index = NO_INDEX,
        type: EntryType = EntryType.NORMAL,
        data: bytes = b"",
        local: object = None,
    ) -> None:
        self.term = term
        self.index = index
        self.type = type
        self.data = data
        self.local = local

    def __eq__(self, other: object) -> bool:
        """Whether all encoded fields are equal. Ignores ``local``."""
        if not isinstance(other, Entry):
            return NotImplemented
        return (self.term, self.index, self.type, self.data) == (
            other.term,
            other.index,
            other.type,
            other.data,
        )

    # A hash would change when the leader sets the term and index, and sets would lose the entry.
    __hash__ = None  # type: ignore[assignment]  # term and index are set later

    def __repr__(self) -> str:
        return f"Entry({self.term}/{self.index} {self.type} {self.data!r})"


class HardState(NamedTuple):
    """The state that must be on disk before any message that depends on it is sent (figure 2).

    ``vote`` is the member that this member voted for in ``term``.
    """

    term: Term = NO_TERM
    vote: MemberID = NONE
    commit: Index = NO_INDEX


EMPTY_HARD_STATE: Final = HardState()


class ReadState(NamedTuple):
    """The response to a read request: the read is linearizable once entry ``index`` is applied on
    this member.

    ``context`` is the value that the server passed to ``RawNode.read_index`` to identify the
    request.
    """

    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used
    context: bytes


class ConfState(NamedTuple):
    """The members of a configuration, as stored in snapshots.

    In a joint configuration, ``voters_outgoing`` contains the voters from before the change.
    Otherwise it is empty. ``learners_next`` contains the outgoing voters that become learners when
    the joint configuration is left. If ``auto_leave`` is set, the leader leaves the joint
    configuration as soon as the change is applied.
    """

    voters: tuple[MemberID, ...] = ()
    learners: tuple[MemberID, ...] = ()
    voters_outgoing: tuple[MemberID, ...] = ()
    learners_next: tuple[MemberID, ...] = ()
    auto_leave: bool = False

    def is_equivalent(self, other: ConfState) -> bool:
        """Whether both configurations have the same members in the same roles, in any order."""
        return self._normalize() == other._normalize()

    def _normalize(self) -> tuple[list[MemberID], ...]:
        return (
            sorted(self.voters),
            sorted(self.learners),
            sorted(self.voters_outgoing),
            sorted(self.learners_next),
            # The flag is in a list like the other fields, to keep the return type simple.
            [MemberID(self.auto_leave)],
        )


class SnapshotMetadata(NamedTuple):
    """The last entry that a snapshot includes, and the configuration that was in effect at that
    entry."""

    conf_state: ConfState = ConfState()
    index: Index = NO_INDEX  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: Term = NO_TERM


class Snapshot(NamedTuple):
    """A copy of the state machine that replaces the log's entries up to ``metadata.index``.

    ``data`` belongs to the server. Raft does not read it.
    """

    data: bytes = b""
    metadata: SnapshotMetadata = SnapshotMetadata()

    def is_empty(self) -> bool:
        return self.metadata.index == 0


class ConfChangeSingle(NamedTuple):
    """The part of a ``ConfChangeV2`` that changes one member."""

    type: ConfChangeType = ConfChangeType.ADD_NODE
    node_id: MemberID = NONE

    def __str__(self) -> str:
        return f"changes:{{type:{self.type} node_id:{self.node_id}}}"


class ConfChangeV2(NamedTuple):
    """A change of any number of members at once.

    A change without members leaves a joint configuration.
    """

    transition: ConfChangeTransition = ConfChangeTransition.AUTO
    changes: tuple[ConfChangeSingle, ...] = ()
    context: bytes = b""

    def as_v2(self) -> ConfChangeV2:
        return self

    def leaves_joint(self) -> bool:
        """Whether this change only leaves a joint configuration, which means that it contains no
        members."""
        return self.transition is ConfChangeTransition.AUTO and not self.changes

    def enters_joint(self) -> bool:
        """Whether this change uses a joint configuration (see ``ConfChangeTransition``)."""
        # Adding or removing a single voter does not need one, because any majority of the old
        # voters shares a member with any majority of the new ones (thesis, section 4.1).
        return self.transition is not ConfChangeTransition.AUTO or len(self.changes) > 1

    def auto_leaves(self) -> bool:
        """Whether the leader leaves the joint configuration as soon as this change is applied."""
        return self.transition is not ConfChangeTransition.JOINT_EXPLICIT


class ConfChange(NamedTuple):
    """A change of one member, in raftpb's older format, which etcd servers still propose.

    ``id`` is the ID of the request, which the proposer uses to find the waiting client.
    """

    type: ConfChangeType = ConfChangeType.ADD_NODE
    node_id: MemberID = NONE
    context: bytes = b""
    id: int = 0

    def as_v2(self) -> ConfChangeV2:
        change = ConfChangeSingle(self.type, self.node_id)
        return ConfChangeV2(changes=(change,), context=self.context)


AnyConfChange = ConfChange | ConfChangeV2


# When compiled by mypyc, messages have no ``__dict__`` that could list their fields.
_MESSAGE_FIELDS: Final = (
    "commit",
    "context",
    "entries",
    "from_",
    "index",
    "log_term",
    "reject",
    "reject_hint",
    "snapshot",
    "term",
    "to",
    "type",
)


class Message:
    """A message from one member to another.

    Each type uses some of the fields. The others are zero or empty:

    MsgApp
        ``entries``; ``index`` and ``log_term``: the ID of the entry before them; ``commit``.
    MsgAppResp
        ``index``: the last entry on which the logs agree. If ``reject`` is set, ``index`` is that
        of the rejected MsgApp, and ``reject_hint`` and ``log_term`` say where the logs may agree.
    MsgVote, MsgPreVote
        ``index`` and ``log_term``: the ID of the candidate's last entry.
    MsgHeartbeat, MsgHeartbeatResp
        ``context``: the number of the newest waiting read (see ``read_only``).
    """

    def __init__(
        self,
        type: MsgType,
        to: MemberID = NONE,
        from_: MemberID = NONE,
        term: Term = NO_TERM,
        *,
        log_term: Term = NO_TERM,
        index: Index = NO_INDEX,
        entries: Sequence[Entry] = (),
        commit: Index = NO_INDEX,
        snapshot: Snapshot | None = None,
        reject: bool = False,
        reject_hint: Index = NO_INDEX,
        context: bytes = b"",
    ) -> None:
        self.type = type
        self.to = to
        self.from_ = from_
        self.term = term
        self.log_term = log_term
        self.index = index
        self.entries = entries
        self.commit = commit
        self.snapshot = snapshot
        self.reject = reject
        self.reject_hint = reject_hint
        self.context = context

    def __repr__(self) -> str:
        fields = ", ".join(_format_nonzero_fields(self))
        return f"Message({self.from_:x}->{self.to:x} {self.type} term={self.term}, {fields})"

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Message):
            return NotImplemented
        return all(
            _get_comparable_field(self, name) == _get_comparable_field(other, name)
            for name in _MESSAGE_FIELDS
        )

    __hash__ = None  # type: ignore[assignment]  # mutable


def _get_comparable_field(message: Message, name: str) -> object:
    # One side may have the default, a tuple, and the other an empty list.
    value = getattr(message, name)
    return list(value) if name == "entries" else value


def _format_nonzero_fields(message: Message) -> Iterable[str]:
    """Yield the fields that are set, as text, except those that `repr` always shows."""
    always_shown = ("from_", "to", "type", "term")
    for name in _MESSAGE_FIELDS:
        if name not in always_shown and (value := getattr(message, name)):
            yield f"{name}={value!r}"
