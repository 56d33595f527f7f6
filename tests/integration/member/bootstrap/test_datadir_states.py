"""Tests for bootstrap from each possible data directory state, including the error messages."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import stat
from pathlib import Path
from typing import Any

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.backend import DB_FILE_NAME, DatabaseLockedError
from kvorum._member.backend.database import MAX_READERS
from kvorum._member.bootstrap.startup import bootstrap
from kvorum._member.config import ServerConfig, parse_urls
from kvorum._member.membership import ClusterMember, compute_cluster_id, compute_member_id
from kvorum._member.membership.conf_change_codec import make_add_change, make_remove_change
from kvorum._member.peer.http_client import HttpClientResponse
from kvorum._member.raft.codec import decode_conf_change, encode_conf_change
from kvorum._member.raft.types import (
    NONE,
    ConfState,
    Entry,
    EntryType,
    HardState,
)
from kvorum._member.server.apply.meta_bucket import write_conf_state
from kvorum._member.server.errors import (
    BadDataDirectoryError,
    BadInitialClusterError,
    UnusableDatabaseError,
)
from kvorum._member.snap.bolt_writer import write_bolt_file
from kvorum._member.wal.errors import SegmentLockedError, WALError
from kvorum._member.wal.log import WAL, open_log
from kvorum._member.wal.reader import read_log
from kvorum._wire.pb import etcdserverpb as pb
from tests.integration.member.bootstrap.datadir_fixtures import (
    LOCAL_ID,
    PEER_URL,
    append_entries,
    boot_member,
    create_data_dir,
    expect_boot_error,
    get_snap_dir,
    get_wal_dir,
    make_member_config,
    mark_applied,
    write_snapshot,
)
from tests.integration.member.bootstrap.network_fakes import FakeHttpClient, FakeResolver


@pytest.fixture
def config(tmp_path: Path) -> ServerConfig:
    return make_member_config(tmp_path)


# New data directory


def test_new_data_dir_is_initialized(config: ServerConfig) -> None:
    with boot_member(config) as booted:
        assert booted.cluster.local == LOCAL_ID == compute_member_id([PEER_URL], "tok1")
        assert booted.cluster.id == compute_cluster_id([LOCAL_ID]) == 0xD0A9ED06DF5D1F3E
        assert booted.cluster.members == {}  # members are added when the first entry is applied
        assert (booted.applied, booted.term, booted.snapshot_index) == (0, 0, 0)
        state, conf = booted.storage.initial_state()
        assert state == HardState(Term(1), NONE, Index(1))
        assert conf == ConfState()
        (entry,) = booted.storage.entries(Index(1), Index(2), 1 << 20)
    assert (entry.term, entry.index, entry.type) == (1, 1, EntryType.CONF_CHANGE)
    change = decode_conf_change(entry.data)
    assert change.node_id == LOCAL_ID
    assert ClusterMember.from_json(change.context) == ClusterMember(LOCAL_ID, (PEER_URL,), "m")
    log = read_log(get_wal_dir(config))
    assert pb.Metadata.FromString(log.metadata) == pb.Metadata(
        NodeID=LOCAL_ID, ClusterID=0xD0A9ED06DF5D1F3E
    )
    assert [e.data for e in log.entries] == [entry.data]
    assert log.hard_state == state


@pytest.mark.realtime
def test_initial_members_write_identical_logs(tmp_path: Path) -> None:
    """Each member independently writes the same log and derives its own ID."""
    urls = {"a": "http://127.0.0.1:22580", "b": "http://127.0.0.1:22480"}
    expected = {"a": MemberID(0x35CF55299ACA0E71), "b": MemberID(0x1C34485C6D2C5344)}
    logs = []
    for name, url in urls.items():
        config = make_member_config(
            tmp_path / name,
            name=name,
            initial_advertise_peer_urls=parse_urls(url),
            initial_cluster=",".join(f"{n}={u}" for n, u in urls.items()),
            initial_cluster_token="tokR",
        )
        with boot_member(config) as booted:
            assert booted.cluster.local == expected[name]
            assert booted.cluster.id == 0xA0274BDE881E5428
            state, conf = booted.storage.initial_state()
            assert (state, conf) == (HardState(Term(1), NONE, Index(2)), ConfState())
            logs.append(booted.storage.entries(Index(1), Index(3), 1 << 20))
        assert [e.data for e in read_log(get_wal_dir(config)).entries] == [e.data for e in logs[0]]
    assert logs[0] == logs[1]
    assert [(e.term, e.index) for e in logs[0]] == [(1, 1), (1, 2)]
    changes = [decode_conf_change(e.data) for e in logs[0]]
    assert [c.node_id for c in changes] == [expected["b"], expected["a"]]
    assert [ClusterMember.from_json(c.context) for c in changes] == [
        ClusterMember(expected[name], (urls[name],), name) for name in ("b", "a")
    ]


def test_directories_are_private(config: ServerConfig) -> None:
    with boot_member(config):
        for path in (config.data_dir, config.member_dir, config.snap_dir, config.wal_path):
            assert stat.S_IMODE(os.stat(path).st_mode) == 0o700, path


@pytest.mark.parametrize(
    ("initial_cluster", "reason"),
    [
        (f"other={PEER_URL}", 'couldn\'t find local name "m"'),
    ],
)
def test_invalid_initial_cluster_is_rejected(
    tmp_path: Path, initial_cluster: str, reason: str
) -> None:
    config = make_member_config(tmp_path, initial_cluster=initial_cluster)
    assert reason in expect_boot_error(config, BadInitialClusterError)
    assert not get_wal_dir(config).exists()
    assert list(get_snap_dir(config).iterdir()) == []


def test_separate_wal_dir_is_used_and_required(tmp_path: Path) -> None:
    config = make_member_config(tmp_path, wal_dir=str(tmp_path / "fast" / "log"))
    create_data_dir(config)
    assert list((tmp_path / "fast" / "log").glob("*.wal"))
    with boot_member(config) as booted:
        assert booted.applied == 20
    message = expect_boot_error(make_member_config(tmp_path), BadDataDirectoryError)
    assert "there is no log" in message
    assert "--wal-dir" in message


def test_world_readable_directory_logs_warning(
    config: ServerConfig, capfd: pytest.CaptureFixture[str]
) -> None:
    create_data_dir(config)
    assert "permission" not in capfd.readouterr().err
    get_snap_dir(config).chmod(0o755)
    with boot_member(config):
        pass
    (line,) = [line for line in capfd.readouterr().err.splitlines() if "permission" in line]
    record = json.loads(line)
    assert (record["level"], record["msg"]) == ("warn", "check file permission")
    assert record["error"] == (
        f'directory "{get_snap_dir(config)}" exist, but the permission is "drwxr-xr-x". The '
        'recommended permission is "-rwx------" to prevent possible unprivileged access to the data'
    )


# Interrupted starts


def test_start_recovers_from_interruption_before_wal_creation(config: ServerConfig) -> None:
    create_data_dir(config, entries=1, applied=0)
    shutil.rmtree(get_wal_dir(config))
    Path(config.member_dir, "manifest").unlink()  # the manifest is written after the WAL
    with boot_member(config) as booted:
        assert booted.cluster.local == LOCAL_ID
        assert booted.storage.last_index() == 1


def test_start_recovers_from_interrupted_initial_write(config: ServerConfig) -> None:
    """The first WAL write contains the initial entries, followed by the hard state that commits
    them. If the write is interrupted, the entries can reach the disk without the hard state."""
    with boot_member(config) as booted:
        first = booted.storage.entries(Index(1), Index(2), 1 << 20)
    truncate_wal_to_metadata(config)
    log, _ = open_log(get_wal_dir(config), unsafe_no_fsync=True)
    log.write(log.encode(None, first))
    log.close()
    for _ in range(2):
        with boot_member(config) as booted:
            assert booted.storage.last_index() == 1
            assert booted.storage.initial_state()[0].commit == 1
    assert len(read_log(get_wal_dir(config)).entries) == 1


@pytest.mark.realtime
def test_canceled_first_start_releases_files(config: ServerConfig, tmp_path: Path) -> None:
    """Bootstrap is canceled while it is waiting for peers. It must release its files, because the
    next start needs them."""
    url = "http://127.0.0.1:1"
    config = make_member_config(tmp_path, initial_cluster=f"m={PEER_URL},a={url}")
    with boot_member(config):
        pass
    truncate_wal_to_metadata(config)

    class HangingHttpClient(FakeHttpClient):
        async def request(self, *args: Any, **options: Any) -> HttpClientResponse:
            request_started.set()
            await asyncio.get_running_loop().create_future()
            raise AssertionError("not reached")

    request_started = asyncio.Event()

    async def cancel_bootstrap() -> None:
        loop = asyncio.get_running_loop()
        boot_task = asyncio.ensure_future(
            bootstrap(config, loop, HangingHttpClient(), FakeResolver())
        )
        await request_started.wait()
        boot_task.cancel()
        await asyncio.wait([boot_task])

    asyncio.run(cancel_bootstrap())
    with boot_member(config) as booted:
        assert booted.storage.last_index() == 2


def truncate_wal_to_metadata(config: ServerConfig) -> None:
    """Reset the WAL to its initial records: checksum, metadata and the snapshot at index 0."""
    log = read_log(get_wal_dir(config))
    shutil.rmtree(get_wal_dir(config))
    WAL.create(get_wal_dir(config), log.metadata, unsafe_no_fsync=True).close()


# Existing Kvorum data directory


def test_restart_resumes_at_applied_index(config: ServerConfig) -> None:
    create_data_dir(config, entries=20, applied=12)
    with boot_member(config) as booted:
        assert (booted.applied, booted.term, booted.snapshot_index) == (12, 2, 0)
        assert booted.storage.last_index() == 20
        state, conf = booted.storage.initial_state()
        assert state == HardState(Term(2), LOCAL_ID, Index(20))
        assert conf == ConfState((LOCAL_ID,))
        assert booted.cluster.members[LOCAL_ID].client_urls == ("http://c:1",)


def test_commit_index_is_raised_to_applied_index(config: ServerConfig) -> None:
    """The commit index is written to the WAL lazily, so the database's applied index can be higher
    than the stored commit index."""
    with boot_member(config) as booted:
        append_entries(booted, 19, commit=2)
        mark_applied(booted, 15)
    with boot_member(config) as booted:
        assert booted.storage.initial_state()[0].commit == 15


def test_restart_reads_identity_from_wal(config: ServerConfig, tmp_path: Path) -> None:
    """As in etcd, the --initial-* flags are ignored once a WAL exists."""
    create_data_dir(config)
    other_config = make_member_config(
        tmp_path, name="x", initial_cluster=f"y={PEER_URL},z=http://a:1", initial_cluster_token="t2"
    )
    with boot_member(other_config) as booted:
        assert booted.cluster.local == LOCAL_ID


def test_restart_loads_snapshot(config: ServerConfig) -> None:
    create_data_dir(config, snapshot=15)
    with boot_member(config) as booted:
        assert booted.snapshot_index == 15
        assert (booted.storage.first_index(), booted.storage.last_index()) == (16, 20)
        assert booted.storage.snapshot().metadata.conf_state == ConfState((LOCAL_ID,))


def test_snapshot_file_without_wal_record_is_ignored(config: ServerConfig) -> None:
    create_data_dir(config, snapshot=10)
    with boot_member(config) as booted:
        write_snapshot(booted, 15, record=False)
    with boot_member(config) as booted:
        assert booted.snapshot_index == 10


def test_snapshot_beyond_commit_index_is_ignored(config: ServerConfig) -> None:
    with boot_member(config) as booted:
        append_entries(booted, 19, commit=12)
        mark_applied(booted, 12)
        write_snapshot(booted, 10)
        write_snapshot(booted, 15)
    with boot_member(config) as booted:
        assert booted.snapshot_index == 10


def test_missing_snapshot_file_is_tolerated(config: ServerConfig) -> None:
    create_data_dir(config, snapshot=15)
    (file,) = get_snap_dir(config).glob("*.snap")
    file.unlink()
    with boot_member(config) as booted:
        assert booted.snapshot_index == 15  # the index is also recorded in the WAL


def test_corrupt_snapshot_file_is_quarantined(config: ServerConfig) -> None:
    create_data_dir(config, snapshot=10)
    with boot_member(config) as booted:
        write_snapshot(booted, 15)
    newest = max(get_snap_dir(config).glob("*.snap"))
    newest.write_bytes(newest.read_bytes()[:-3])
    with boot_member(config) as booted:
        assert booted.snapshot_index == 10
    assert newest.with_name(newest.name + ".broken").exists()


# Inconsistent files


def test_database_without_wal_is_rejected(config: ServerConfig) -> None:
    create_data_dir(config)
    shutil.rmtree(get_wal_dir(config))
    message = expect_boot_error(config, BadDataDirectoryError)
    assert "kvorum.mdb contains a database, but there is no log" in message
    assert not get_wal_dir(config).exists()


def test_empty_database_file_is_rejected(config: ServerConfig) -> None:
    create_data_dir(config)
    for path in get_snap_dir(config).glob("kvorum.mdb*"):
        path.write_bytes(b"")
    for _ in range(2):
        assert "is missing or empty" in expect_boot_error(config, BadDataDirectoryError)


def test_stray_bolt_file_is_ignored(config: ServerConfig) -> None:
    """A stray bbolt file can appear because etcdutl creates an empty database if it does not find
    one."""
    create_data_dir(config)
    write_bolt_file(get_snap_dir(config) / "db", {})
    with boot_member(config) as booted:
        assert booted.applied == 20


@pytest.mark.parametrize("buckets", [{}, {b"key": [], b"meta": []}])
def test_stray_bolt_file_does_not_replace_lost_database(config: ServerConfig, buckets: Any) -> None:
    create_data_dir(config)
    with boot_member(config) as booted:
        # If the database was copied from a peer, the log might not be enough to rebuild it.
        booted.manifest.mark_copied_from_peer()
    write_bolt_file(get_snap_dir(config) / "db", buckets)
    (get_snap_dir(config) / DB_FILE_NAME).unlink()
    assert "kvorum.mdb is missing" in expect_boot_error(config, UnusableDatabaseError)


def test_wal_behind_database_is_rejected(config: ServerConfig) -> None:
    create_data_dir(config, entries=20, applied=20)
    backup_path = config.wal_path + ".saved"
    shutil.copytree(config.wal_path, backup_path)
    with boot_member(config) as booted:
        append_entries(booted, 5)
        mark_applied(booted, 25)
    shutil.rmtree(config.wal_path)
    os.rename(backup_path, config.wal_path)
    message = expect_boot_error(config, BadDataDirectoryError)
    assert message.startswith(
        "the log ends at entry 20, but the database contains the result of entry 25"
    )


def test_database_older_than_snapshot_is_rejected(config: ServerConfig) -> None:
    create_data_dir(config, entries=20, applied=12)
    with boot_member(config) as booted:
        write_snapshot(booted, 15)
    message = expect_boot_error(config, BadDataDirectoryError)
    assert message.endswith("kvorum.mdb ends at entry 12, before the snapshot at entry 15")


def test_corrupt_wal_is_rejected(config: ServerConfig) -> None:
    create_data_dir(config)
    (segment,) = get_wal_dir(config).glob("*.wal")
    with segment.open("r+b") as file:
        file.seek(400)
        file.write(b"\xff" * 8)
    assert str(segment) in expect_boot_error(config, WALError)


def test_corrupt_database_is_rejected(config: ServerConfig) -> None:
    create_data_dir(config)
    path = get_snap_dir(config) / "kvorum.mdb"
    path.write_bytes(b"no database at all" * 1000)
    assert str(path) in expect_boot_error(config, UnusableDatabaseError)


def test_conf_state_overrides_stale_learner_flag(config: ServerConfig) -> None:
    """A database written by etcd 3.5.1 may still list a promoted member as a learner."""
    create_data_dir(config)
    with boot_member(config) as booted:
        booted.cluster.add(booted.cluster.members[LOCAL_ID]._replace(is_learner=True))
        write_conf_state(booted.backend, ConfState((LOCAL_ID,)))
    for _ in range(2):
        with boot_member(config) as booted:
            assert booted.cluster.voters() == [LOCAL_ID]
            assert booted.storage.initial_state()[1] == ConfState((LOCAL_ID,))


@pytest.mark.parametrize("has_snapshot", [True, False])
@pytest.mark.parametrize("is_learner", [True, False])
def test_members_unknown_to_raft_are_dropped(
    config: ServerConfig, has_snapshot: bool, is_learner: bool
) -> None:
    """A database written by etcd before 3.5.26 may still list the members of an earlier cluster."""
    create_data_dir(config, entries=20, applied=12)
    with boot_member(config) as booted:
        if has_snapshot:
            write_snapshot(booted, 10)
        for member in (MemberID(7), MemberID(8)):
            booted.cluster.add(ClusterMember(member, ("http://old:1",), is_learner=is_learner))
    with boot_member(config) as booted:
        assert booted.storage.initial_state()[1] == ConfState((LOCAL_ID,))
        booted.cluster.restore()
        assert list(booted.cluster.members) == [LOCAL_ID]


@pytest.mark.parametrize(
    ("applied", "is_in_conf_state", "is_kept"),
    [(21, False, True), (22, False, False), (22, True, True)],
    ids=["outdated conf state", "removal not stored", "removal rejected"],
)
def test_member_is_dropped_only_if_log_and_conf_state_agree(
    config: ServerConfig, applied: int, is_in_conf_state: bool, is_kept: bool
) -> None:
    other = ClusterMember(MemberID(7), ("http://other:1",))
    changes = {21: make_add_change(other), 22: make_remove_change(other.id)}
    entries = [Entry(Term(2), Index(i), *encode_conf_change(changes[i])) for i in changes]
    create_data_dir(config, entries=20, applied=12)
    with boot_member(config) as booted:
        booted.wal.write(booted.wal.encode(HardState(Term(2), NONE, Index(22)), entries))
        mark_applied(booted, applied)
        booted.cluster.add(other)
        voters = (LOCAL_ID, other.id) if is_in_conf_state else (LOCAL_ID,)
        write_conf_state(booted.backend, ConfState(voters))
    with boot_member(config) as booted:
        assert (other.id in booted.storage.initial_state()[1].voters) is is_kept


@pytest.mark.parametrize(("version", "is_kept"), [("3.5.0", False), ("3.6.0", True)])
def test_member_that_etcd_already_counts_is_kept(
    config: ServerConfig, version: str, is_kept: bool
) -> None:
    create_data_dir(config, snapshot=10)
    with boot_member(config) as booted:
        booted.cluster.set_version(version)
        booted.cluster.add(ClusterMember(MemberID(7), ("http://old:1",)))
    with boot_member(config) as booted:
        assert (MemberID(7) in booted.cluster.members) is is_kept


# Unusable directories


def test_second_member_on_same_directory_is_rejected(config: ServerConfig, tmp_path: Path) -> None:
    create_data_dir(config)
    with boot_member(config) as booted:
        assert expect_boot_error(config, DatabaseLockedError).endswith(
            "kvorum.mdb is in use by another process"
        )
        # A member with a separate database but the same WAL is also rejected.
        shutil.copytree(config.data_dir, tmp_path / "copy")
        other_config = make_member_config(
            tmp_path, data_dir=str(tmp_path / "copy"), wal_dir=config.wal_path
        )
        segment = next(get_wal_dir(config).glob("*.wal"))
        assert (
            expect_boot_error(other_config, SegmentLockedError)
            == f"wal: {segment}: locked by another process"
        )
        append_entries(booted, 1)  # the first member is unaffected
        mark_applied(booted, 21)
    with boot_member(config) as booted:
        assert booted.applied == 21


def test_first_start_can_be_retried_after_full_disk(
    config: ServerConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_fallocate = os.posix_fallocate

    def refuse_log(fd: int, offset: int, size: int) -> None:
        if size != 64 * MAX_READERS:  # not the lock file of the database
            raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", refuse_log)
    assert "No space left on device" in expect_boot_error(config, WALError)
    monkeypatch.setattr(os, "posix_fallocate", real_fallocate)
    with boot_member(config) as booted:
        assert booted.cluster.local == LOCAL_ID


def test_database_of_other_cluster_logs_warning(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """If the local member is missing from the database's member list, bootstrap only logs a
    warning, because this is normal for a member that has just joined."""
    local_config, other_config = (
        make_member_config(tmp_path / name, initial_cluster_token=name) for name in "ab"
    )
    for config in (local_config, other_config):
        create_data_dir(config)
    with boot_member(local_config):
        pass
    assert "missing from the member list" not in capfd.readouterr().err
    shutil.copy(
        get_snap_dir(other_config) / DB_FILE_NAME, get_snap_dir(local_config) / DB_FILE_NAME
    )
    with boot_member(local_config):
        pass
    assert "missing from the member list" in capfd.readouterr().err
