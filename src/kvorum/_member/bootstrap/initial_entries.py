"""The first entries in the log of a new cluster."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum._common.types import Index, Term
from kvorum._member.membership import ClusterMember, conf_change_codec
from kvorum._member.raft.codec import encode_conf_change
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import NONE, Entry, HardState
from kvorum._member.wal.log import WAL


def write_initial_entries(wal: WAL, initial_members: Sequence[ClusterMember]) -> MemoryStorage:
    """Write one entry for each member in ``initial_members`` to the log, already committed.

    Every member of a new cluster writes the same entries in the same order, so they agree on them
    without a vote. If ``initial_members`` is empty, the log is empty as well, and the leader of the
    running cluster will fill it.
    """
    storage = MemoryStorage()
    if not initial_members:
        return storage
    ids = [member.id for member in initial_members]
    assert ids == sorted(set(ids)), ids  # in any other order, the members' logs would differ
    entries = [
        Entry(Term(1), Index(index), *encode_conf_change(conf_change_codec.make_add_change(member)))
        for index, member in enumerate(initial_members, 1)
    ]
    # Term 1 without a vote, as after etcd's bootstrap. The first election is for term 2.
    state = HardState(Term(1), NONE, Index(len(entries)))
    wal.write(wal.encode(state, entries))
    storage.set_hard_state(state)
    storage.append(entries)
    return storage
