"""Turns the remains of a larger cluster into a cluster of one member (``--force-new-cluster``).

This adds entries to the log that remove all other members, and then considers everything in the log
committed. etcd deletes the entries above the commit index in the log. Kvorum keeps them, because
the commit index reaches the disk late, so they may include the latest acknowledged writes. A new
leader would keep them as well, and in a cluster of one, this member would win any election.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from kvorum._common.log import get_logger
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.membership import ClusterMember, RaftCluster, conf_change_codec
from kvorum._member.raft.codec import decode_conf_change, encode_conf_change
from kvorum._member.raft.types import ConfChange, ConfChangeType, Entry, EntryType, HardState
from kvorum._member.server.errors import BadDataDirectoryError
from kvorum._member.wal.reader import ReadResult
from kvorum._member.wal.snapshot_record import SnapshotRecord

lg = get_logger()


class ForceNewClusterLog(NamedTuple):
    """The new log: the entries ``retained`` from the old one, followed by those ``added``. The
    caller must write ``added`` to the log, together with ``hard_state``."""

    hard_state: HardState
    retained: list[Entry]
    added: list[Entry]


def build_forced_cluster_log(
    log: ReadResult,
    snapshot: SnapshotRecord,
    applied: Index,
    cluster: RaftCluster,
    peer_urls: tuple[str, ...],
) -> ForceNewClusterLog:
    """Plan the log of a cluster that has only this member. This writes nothing.

    ``log`` contains the entries after the snapshot ``snapshot``. ``cluster`` contains the members
    as of the entry ``applied``; later entries may add and remove some.

    Raises:
        BadDataDirectoryError: the member was removed from its cluster, so its data may be old.
    """
    retained = drop_stale_entries(log.entries, snapshot)
    last_index = Index(snapshot.index + len(retained))
    assert not retained or retained[-1].index == last_index, (retained[-1].index, last_index)
    members, removed = _replay_conf_changes(cluster, retained, applied)
    # The other members continued without this one, so their clients' later writes are missing from
    # its data.
    if cluster.local in removed:
        raise BadDataDirectoryError(
            f"member {cluster.local:x} was removed from its cluster, so its data may be old. To"
            " force a new cluster, use the data of another member, or a snapshot"
        )
    added: list[Entry] = []
    # The new entries must not have a lower term than those before them.
    term = max(log.hard_state.term, retained[-1].term if retained else snapshot.term, Term(1))
    for change in _build_single_member_changes(members, cluster.local, peer_urls):
        index = Index(last_index + len(added) + 1)
        added.append(Entry(term, index, *encode_conf_change(change)))
    # A cluster of one needs no vote to commit an entry.
    commit = Index(last_index + len(added))
    lg.info(
        "forcing restart member",
        cluster_id=f"{cluster.id:x}",
        local_member_id=f"{cluster.local:x}",
        wal_commit_index=log.hard_state.commit,
        commit_index=commit,
        removed=[f"{member:x}" for member in members if member != cluster.local],
    )
    return ForceNewClusterLog(HardState(term, log.hard_state.vote, commit), retained, added)


def drop_stale_entries(entries: list[Entry], snapshot: SnapshotRecord) -> list[Entry]:
    """Cut off old entries that a leader's snapshot has replaced, but which still follow it in the
    file. They are recognized by their terms, which never decrease in a log.

    Example: the snapshot is at index 10 in term 3, and entry 11 of term 2 follows. This entry is
    older than the snapshot, so it is dropped, together with all entries after it.
    """
    term = snapshot.term
    for position, entry in enumerate(entries):
        if entry.term < term:
            return entries[:position]
        term = entry.term
    return entries


def _replay_conf_changes(
    cluster: RaftCluster, entries: Iterable[Entry], applied: Index
) -> tuple[dict[MemberID, bool], set[MemberID]]:
    """Return the members after the last entry, each with whether it is a learner, and all ids that
    were removed."""
    members = {member.id: member.is_learner for member in cluster.sorted_members()}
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


def _build_single_member_changes(
    members: dict[MemberID, bool], local: MemberID, peer_urls: tuple[str, ...]
) -> list[ConfChange]:
    """Return the changes that leave only this member. It first becomes a voter, because there must
    always be one. Then the others are removed."""
    local_changes: list[ConfChange] = []
    if local not in members:  # the entry that adds this member has not arrived yet
        local_changes.append(conf_change_codec.make_add_change(ClusterMember(local, peer_urls)))
    elif members[local]:
        local_changes.append(conf_change_codec.make_promote_change(local))
    # One entry per member, because a conf change of this kind can contain only one.
    return local_changes + [
        conf_change_codec.make_remove_change(member)
        for member in sorted(members)
        if member != local
    ]
