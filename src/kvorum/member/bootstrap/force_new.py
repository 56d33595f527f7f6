"""Turns the remains of a larger cluster into a cluster of one member (``--force-new-cluster``).

This adds entries to the log that remove all other members, and then considers everything in the log
committed. etcd deletes the entries above the commit index in the log. Kvorum keeps them, because
the commit index reaches the disk late, so they may include the latest acknowledged writes. A new
leader would keep them as well, and in a cluster of one, this member would win any election.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from kvorum.common.log import get_logger
from kvorum.common.types import Index, MemberID, Term
from kvorum.member.membership import ClusterMember, RaftCluster, changes
from kvorum.member.raft.codec import decode_conf_change, encode_conf_change
from kvorum.member.raft.types import ConfChange, ConfChangeType, Entry, EntryType, HardState
from kvorum.member.server.errors import BadDataDirectory
from kvorum.member.wal.reading import ReadResult
from kvorum.member.wal.snapshot import SnapshotRecord

lg = get_logger()


class Forced(NamedTuple):
    """The new log: the entries ``kept`` from the old one, followed by those ``added``. The caller
    must write ``added`` to the log, together with ``hard_state``."""

    hard_state: HardState
    kept: list[Entry]
    added: list[Entry]


def force_new_cluster(
    log: ReadResult,
    start: SnapshotRecord,
    applied: Index,
    cluster: RaftCluster,
    peer_urls: tuple[str, ...],
) -> Forced:
    """Plan the log of a cluster that has only this member. This writes nothing.

    ``log`` contains the entries after the snapshot ``start``. ``cluster`` contains the members as
    of the entry ``applied``; later entries may add and remove some.

    Raises:
        BadDataDirectory: the member was removed from its cluster, so its data may be old.
    """
    kept = without_leftovers(log.entries, start)
    last = Index(start.index + len(kept))
    assert not kept or kept[-1].index == last, (kept[-1].index, last)
    members, removed = _members_at_end(cluster, kept, applied)
    # The other members continued without this one, so their clients' later writes are missing in
    # its data.
    if cluster.local in removed:
        raise BadDataDirectory(
            f"member {cluster.local:x} was removed from its cluster, so its data may be old. To"
            " force a new cluster, use the data of another member, or a snapshot"
        )
    added: list[Entry] = []
    # The new entries must not have a lower term than those before them.
    term = max(log.hard_state.term, kept[-1].term if kept else start.term, Term(1))
    for change in _changes(members, cluster.local, peer_urls):
        index = Index(last + len(added) + 1)
        added.append(Entry(term, index, *encode_conf_change(change)))
    # A cluster of one needs no vote to commit an entry.
    commit = Index(last + len(added))
    lg.info(
        "forcing restart member",
        cluster_id=f"{cluster.id:x}",
        local_member_id=f"{cluster.local:x}",
        wal_commit_index=log.hard_state.commit,
        commit_index=commit,
        removed=[f"{member:x}" for member in members if member != cluster.local],
    )
    return Forced(HardState(term, log.hard_state.vote, commit), kept, added)


def without_leftovers(entries: list[Entry], start: SnapshotRecord) -> list[Entry]:
    """Cut off old entries that a leader's snapshot has replaced, but which still follow it in the
    file. They are recognized by their terms, which never decrease in a log.

    Example: the snapshot is at index 10 in term 3, and entry 11 of term 2 follows. This entry is
    older than the snapshot, so it is dropped, together with all entries after it.
    """
    term = start.term
    for position, entry in enumerate(entries):
        if entry.term < term:
            return entries[:position]
        term = entry.term
    return entries


def _members_at_end(
    cluster: RaftCluster, entries: Iterable[Entry], applied: Index
) -> tuple[dict[MemberID, bool], set[MemberID]]:
    """Return the members after the last entry, each with whether it is a learner, and all ids that
    were removed."""
    members = {member.id: member.is_learner for member in cluster.sorted()}
    removed = set(cluster.removed)
    for entry in entries:
        # The member list comes from the database, which contains the changes up to ``applied``.
        if entry.index <= applied or entry.type is not EntryType.CONF_CHANGE:
            continue
        change = decode_conf_change(entry.data)
        if change.type is ConfChangeType.REMOVE_NODE:
            members.pop(change.node_id, None)
            removed.add(change.node_id)
        elif change.type is ConfChangeType.ADD_LEARNER_NODE:
            members[change.node_id] = True
        elif change.type is ConfChangeType.ADD_NODE:
            members[change.node_id] = False
    return members, removed


def _changes(
    members: dict[MemberID, bool], local: MemberID, peer_urls: tuple[str, ...]
) -> list[ConfChange]:
    """Return the changes that leave only this member. It first becomes a voter, because there must
    always be one. Then the others are removed."""
    made: list[ConfChange] = []
    if local not in members:  # the entry that adds this member has not arrived yet
        made.append(changes.adding(ClusterMember(local, peer_urls)))
    elif members[local]:
        made.append(changes.promoting(local))
    # One entry per member, because a conf change of this kind can contain only one.
    return made + [changes.removing(member) for member in sorted(members) if member != local]
