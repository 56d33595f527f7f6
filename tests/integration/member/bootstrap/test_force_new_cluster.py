"""Tests for --force-new-cluster, which turns a surviving member into a single-member cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.fake_backend import InMemoryBackend
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.bootstrap.force_new_cluster import ForceNewClusterLog, build_forced_cluster_log
from kvorum._member.bootstrap.startup import BootState
from kvorum._member.config import ServerConfig
from kvorum._member.membership import ClusterMember, RaftCluster, conf_change_codec
from kvorum._member.raft.codec import decode_conf_change, encode_conf_change
from kvorum._member.raft.types import (
    NONE,
    ConfChange,
    ConfChangeType,
    Entry,
    EntryType,
    HardState,
)
from kvorum._member.server.apply.meta_bucket import write_consistent_index
from kvorum._member.server.errors import BadDataDirectoryError, LogLossError
from kvorum._member.server.repair.health import HealthState
from kvorum._member.wal.reader import INITIAL_SNAPSHOT, ReadResult, read_log
from kvorum._member.wal.snapshot_record import SnapshotRecord
from tests.integration.member.bootstrap.datadir_fixtures import (
    LOCAL_ID,
    PEER_URL,
    boot_member,
    expect_boot_error,
    get_wal_dir,
    make_member_config,
)

SURVIVOR_ID, PEER_B, PEER_C = MemberID(5), MemberID(3), MemberID(9)
SURVIVOR_URLS = ("http://localhost:2380",)
REMOVE_NODE = ConfChangeType.REMOVE_NODE


def make_cluster(*members: MemberID, learners: tuple[MemberID, ...] = ()) -> RaftCluster:
    cluster = RaftCluster(0xC, SURVIVOR_ID, InMemoryBackend(), max_learners=9)
    for member in (*members, *learners):
        cluster.add(ClusterMember(member, (f"http://{member}:1",), is_learner=member in learners))
    return cluster


def make_add_change(member: MemberID, *, learner: bool = False) -> ConfChange:
    return conf_change_codec.make_add_change(
        ClusterMember(member, (f"http://{member}:1",), is_learner=learner)
    )


def make_entry(index: int, change: ConfChange | None = None, term: int = 2) -> Entry:
    kind, data = (EntryType.NORMAL, b"") if change is None else encode_conf_change(change)
    return Entry(Term(term), Index(index), kind, data)


def run_force_new_cluster(
    entries: list[Entry],
    cluster: RaftCluster,
    *,
    applied: int = 0,
    commit: int = 0,
    start: SnapshotRecord = INITIAL_SNAPSHOT,
) -> ForceNewClusterLog:
    log = ReadResult(b"", HardState(Term(2), PEER_B, Index(commit)), entries)
    return build_forced_cluster_log(log, start, Index(applied), cluster, SURVIVOR_URLS)


def summarize_conf_changes(entries: list[Entry]) -> list[tuple[ConfChangeType, MemberID]]:
    return [(change.type, change.node_id) for change in map(_decode_change_entry, entries)]


def _decode_change_entry(entry: Entry) -> ConfChange:
    assert entry.type is EntryType.CONF_CHANGE
    return decode_conf_change(entry.data)


def test_all_other_members_are_removed() -> None:
    log = [make_entry(index) for index in range(1, 6)]
    result = run_force_new_cluster(
        log, make_cluster(PEER_C, SURVIVOR_ID, PEER_B), applied=5, commit=5
    )
    assert result.retained == log
    assert summarize_conf_changes(result.added) == [(REMOVE_NODE, PEER_B), (REMOVE_NODE, PEER_C)]
    assert [(e.term, e.index) for e in result.added] == [(2, 6), (2, 7)]
    assert result.hard_state == HardState(Term(2), PEER_B, Index(7))


def test_entries_beyond_commit_index_are_preserved() -> None:
    """The stored commit index can lag behind acknowledged writes and membership changes."""
    log = [
        make_entry(1),
        make_entry(2, make_add_change(PEER_C)),
        make_entry(3, conf_change_codec.make_remove_change(PEER_B)),
        make_entry(4),
    ]
    result = run_force_new_cluster(log, make_cluster(SURVIVOR_ID, PEER_B), applied=1, commit=1)
    assert result.retained == log
    assert summarize_conf_changes(result.added) == [(REMOVE_NODE, PEER_C)]
    assert result.hard_state.commit == 5


def test_learners_are_removed_too() -> None:
    log = [make_entry(1, make_add_change(PEER_C, learner=True))]
    result = run_force_new_cluster(log, make_cluster(SURVIVOR_ID, learners=(PEER_B,)))
    assert summarize_conf_changes(result.added) == [(REMOVE_NODE, PEER_B), (REMOVE_NODE, PEER_C)]


@pytest.mark.parametrize("only_in_log", [False, True])
def test_local_learner_is_promoted_before_removals(only_in_log: bool) -> None:
    log = [make_entry(1, make_add_change(SURVIVOR_ID, learner=True) if only_in_log else None)]
    result = run_force_new_cluster(
        log, make_cluster(PEER_B, learners=() if only_in_log else (SURVIVOR_ID,))
    )
    first, second = map(_decode_change_entry, result.added)
    assert conf_change_codec.is_promotion(first)
    assert (first.node_id, second.type, second.node_id) == (SURVIVOR_ID, REMOVE_NODE, PEER_B)


def test_member_adds_itself_if_missing_from_log() -> None:
    result = run_force_new_cluster(
        [make_entry(1, make_add_change(PEER_B)), make_entry(2, make_add_change(PEER_C))],
        make_cluster(),
    )
    first, *others = map(_decode_change_entry, result.added)
    assert conf_change_codec.parse_change_member(first) == ClusterMember(SURVIVOR_ID, SURVIVOR_URLS)
    assert [change.node_id for change in others] == [PEER_B, PEER_C]


@pytest.mark.parametrize("only_in_log", [False, True])
def test_removed_member_cannot_force_new_cluster(only_in_log: bool) -> None:
    cluster = make_cluster(SURVIVOR_ID, PEER_B)
    if not only_in_log:
        cluster.remove(SURVIVOR_ID)
    log = [
        make_entry(1, conf_change_codec.make_remove_change(SURVIVOR_ID) if only_in_log else None)
    ]
    with pytest.raises(BadDataDirectoryError, match="was removed from its cluster"):
        run_force_new_cluster(log, cluster)


def test_stale_entries_after_received_snapshot_are_dropped() -> None:
    """A snapshot from term 3 replaced the log, but entries from term 1 remain in the WAL file."""
    start = SnapshotRecord(Index(10), Term(3))
    stale = [make_entry(index, term=1) for index in (11, 12)]
    result = run_force_new_cluster(
        stale, make_cluster(SURVIVOR_ID, PEER_B), applied=10, commit=10, start=start
    )
    assert result.retained == []
    assert [(e.index, e.term) for e in result.added] == [(11, 3)]
    fresh = [make_entry(11, term=3), make_entry(12, term=4), make_entry(13, term=2)]
    assert (
        run_force_new_cluster(fresh, make_cluster(SURVIVOR_ID), applied=10, start=start).retained
        == fresh[:2]
    )


# Tests with a real data directory


def create_three_member_data_dir(directory: Path) -> ServerConfig:
    """Create the data directory for one member of a three-member cluster.

    Its log has 20 entries, of which 17 are committed and 15 are applied.
    """
    others = ["http://127.0.0.1:1", "http://127.0.0.1:2"]
    config = make_member_config(
        directory, initial_cluster=f"m={PEER_URL},a={others[0]},b={others[1]}"
    )
    with boot_member(config) as booted:
        populate_log_and_database(booted)
    return config


def populate_log_and_database(booted: BootState) -> None:
    initial_entries = booted.storage.entries(Index(1), Index(4), 1 << 20)
    cluster = RaftCluster(booted.cluster.id, booted.cluster.local, booted.backend)
    for entry in initial_entries:
        cluster.add(ClusterMember.from_json(decode_conf_change(entry.data).context))
    write_consistent_index(booted.backend, Index(15), Term(1))
    entries = [make_entry(index, term=1) for index in range(4, 21)]
    booted.wal.write(booted.wal.encode(HardState(Term(1), NONE, Index(17)), entries))


@pytest.mark.realtime
def test_flag_commits_removal_of_other_members_to_wal(tmp_path: Path) -> None:
    config = create_three_member_data_dir(tmp_path)
    with boot_member(config) as booted:  # first, start without --force-new-cluster
        assert len(booted.storage.initial_state()[1].voters) == 3
        assert booted.storage.last_index() == 20
    force_config = make_member_config(tmp_path, force_new_cluster=True)
    with boot_member(force_config) as booted:
        state, conf = booted.storage.initial_state()
        assert len(conf.voters) == 3  # the removals are not applied yet
        assert (booted.applied, state.commit, booted.storage.last_index()) == (15, 22, 22)
        added = booted.storage.entries(Index(21), Index(23), 1 << 20)
        assert {node for _, node in summarize_conf_changes(added)} == set(conf.voters) - {LOCAL_ID}
    assert len(read_log(get_wal_dir(config)).entries) == 22
    assert read_log(get_wal_dir(config)).hard_state.commit == 22


@pytest.mark.realtime
@pytest.mark.parametrize("force", [False, True])
def test_interrupted_forced_start_resumes(tmp_path: Path, force: bool) -> None:
    """The entries that remove the other members are already in the WAL, although they have not been
    applied. A restart therefore works with or without the flag."""
    config = create_three_member_data_dir(tmp_path)
    with boot_member(make_member_config(tmp_path, force_new_cluster=True)):
        pass
    with boot_member(make_member_config(tmp_path, force_new_cluster=force)) as booted:
        assert (booted.applied, booted.storage.last_index()) == (15, 22)
        assert booted.storage.initial_state()[0].commit == 22
    assert len(read_log(get_wal_dir(config)).entries) == 22


@pytest.mark.realtime
@pytest.mark.parametrize("applied", [21, 25])
def test_flag_is_rejected_if_database_is_ahead_of_wal(tmp_path: Path, applied: int) -> None:
    """The entries that remove the other members would be written at indexes that the database has
    already applied, so they would never take effect."""
    config = create_three_member_data_dir(tmp_path)
    with boot_member(config) as booted:
        write_consistent_index(booted.backend, Index(applied), Term(1))
    message = expect_boot_error(make_member_config(tmp_path, force_new_cluster=True), LogLossError)
    assert message.startswith("the log ends at entry 20, but the database contains")
    assert len(read_log(get_wal_dir(config)).entries) == 20


@pytest.mark.realtime
def test_removed_member_fails_to_start_with_flag(tmp_path: Path) -> None:
    config = create_three_member_data_dir(tmp_path)
    with boot_member(config) as booted:
        RaftCluster(booted.cluster.id, booted.cluster.local, booted.backend).remove(LOCAL_ID)
    message = expect_boot_error(
        make_member_config(tmp_path, force_new_cluster=True), BadDataDirectoryError
    )
    assert message.startswith(f"member {LOCAL_ID:x} was removed from its cluster")


def test_leftover_flag_removes_no_members(tmp_path: Path) -> None:
    """--force-new-cluster is ignored if it was also passed on the previous start, because new
    members may have joined since then.

    The flag takes effect again after the member has been started once without it.
    """
    config, force_config = (
        make_member_config(tmp_path),
        make_member_config(tmp_path, force_new_cluster=True),
    )
    with boot_member(force_config) as booted:
        add = make_entry(2, make_add_change(PEER_B), term=1)
        booted.wal.write(booted.wal.encode(HardState(Term(1), NONE, Index(2)), [add]))
    for _ in range(2):
        with boot_member(force_config) as booted:
            assert booted.storage.last_index() == 2
    with boot_member(config) as booted:
        assert booted.storage.last_index() == 2
    with boot_member(force_config) as booted:
        [removal] = booted.storage.entries(Index(3), Index(4), 1 << 20)
        assert summarize_conf_changes([removal]) == [(REMOVE_NODE, PEER_B)]


@pytest.mark.realtime
def test_leftover_flag_does_not_override_lost_log_error(tmp_path: Path) -> None:
    config, force_config = (
        create_three_member_data_dir(tmp_path),
        make_member_config(tmp_path, force_new_cluster=True),
    )
    with boot_member(force_config) as booted:
        removed = booted.removed_by_log
        assert removed == booted.cluster.members.keys() - {LOCAL_ID}
    with boot_member(force_config) as booted:
        # The removals are found in the log even though they have not been applied.
        assert booted.removed_by_log == removed
        booted.manifest.update(fault=HealthState.LOG_LOST)
    expect_boot_error(force_config, LogLossError)
    expect_boot_error(config, LogLossError)
    # The flag is still ignored, because it takes effect again only after a successful start without
    # it. A failed start does not count, since it might just be a second process trying to use the
    # same directory.
    expect_boot_error(force_config, LogLossError)
    (Path(config.member_dir) / "forced-new-cluster").unlink()
    with boot_member(force_config) as booted:
        assert booted.manifest.data.fault == HealthState.HEALTHY
