"""The settings of one raft member."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random, SystemRandom

from kvorum._common.types import Index, MemberID
from kvorum._member.raft.logger import NullLogger, RaftLogger
from kvorum._member.raft.read_only import ReadOnlyOption
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import MAX_MEMBER_ID, NO_INDEX, NONE

_MIB = 1 << 20


@dataclass(slots=True, eq=False, repr=False)
class Config:
    """The settings of one raft member. Times are in ticks and sizes in bytes.

    Raises ValueError if the settings are invalid.

    id, storage
        This member's ID and its log on disk.
    applied
        After a restart, the index of the last entry that the state machine has applied.
    election_tick, heartbeat_tick
        The election timeout and the interval between heartbeats. A follower campaigns if it does
        not hear from a leader for a random time between one and two election timeouts.
    max_size_per_msg
        The maximum size of the entries in one append. If it is 0, each append contains one entry.
    max_apply_size
        The maximum size of the entries that ``take_committed`` returns at once.
    max_inflight_msgs, max_inflight_bytes
        The maximum number of appends, and of payload bytes, in flight to one member. If the latter
        is 0, the bytes are not limited.
    check_quorum
        Whether a leader steps down if it does not hear from a quorum within an election timeout.
    pre_vote
        Whether a member checks that it could win an election before it starts one, to avoid
        disrupting a working leader (thesis, section 9.6).
    read_only_option
        How a leader verifies that it is still the leader before it serves reads. LEASE_BASED
        requires ``check_quorum``, which ends the lease of an isolated leader.
    confirms_own_reads
        Whether a follower states its term in its own requests for a read index. With three voters,
        the leader then needs no heartbeats to confirm them (see ``read_index``).
    disable_conf_change_validation
        Append configuration changes without checking whether they are valid. For callers that check
        them.
    step_down_on_removal
        Whether a leader steps down as soon as it applies a change that removes it or makes it a
        learner.
    rng
        The source of randomness for election timeouts.
    """

    id: MemberID
    storage: MemoryStorage
    applied: Index = NO_INDEX
    election_tick: int = 10
    heartbeat_tick: int = 1
    max_size_per_msg: int = _MIB
    max_apply_size: int = _MIB
    max_inflight_msgs: int = 512
    max_inflight_bytes: int = 0
    check_quorum: bool = False
    pre_vote: bool = False
    read_only_option: ReadOnlyOption = ReadOnlyOption.SAFE
    confirms_own_reads: bool = False
    disable_conf_change_validation: bool = False
    step_down_on_removal: bool = False
    logger: RaftLogger = field(default_factory=NullLogger)
    rng: Random = field(default_factory=SystemRandom)

    def __post_init__(self) -> None:
        lease_based = self.read_only_option is ReadOnlyOption.LEASE_BASED
        max_bytes = self.max_inflight_bytes
        # Whether each rule is violated, and etcd's message for it.
        rules = [
            (self.id == NONE, "cannot use none as id"),
            (self.id > MAX_MEMBER_ID, "cannot use local target as id"),
            (self.heartbeat_tick <= 0, "heartbeat tick must be greater than 0"),
            (
                self.election_tick <= self.heartbeat_tick,
                "election tick must be greater than heartbeat tick",
            ),
            (self.max_inflight_msgs <= 0, "max inflight messages must be greater than 0"),
            (
                0 < max_bytes < self.max_size_per_msg,
                "max inflight bytes must be >= max message size",
            ),
            (
                lease_based and not self.check_quorum,
                "CheckQuorum must be enabled when ReadOnlyOption is ReadOnlyLeaseBased",
            ),
        ]
        for violated, message in rules:
            if violated:
                raise ValueError(message)
