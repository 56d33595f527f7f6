"""Tests for a member that restarts after it has saved a snapshot from the leader and recorded it in
the WAL, but before it has installed the snapshot."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum._common.types import MemberID
from kvorum._member.backend import Backend
from kvorum._member.bootstrap import restart
from kvorum._member.config import ServerConfig
from kvorum._member.membership import ClusterMember
from kvorum._member.raft.types import ConfState
from kvorum._member.server.errors import BadDataDirectoryError
from kvorum._member.snap.bolt_writer import write_bolt_file
from tests.integration.member.bootstrap.datadir_fixtures import (
    LOCAL_ID,
    PEER_URL,
    boot_member,
    create_data_dir,
    expect_boot_error,
    get_snap_dir,
    make_member_config,
    write_snapshot,
)

OTHER_MEMBER = ClusterMember(MemberID(0xB), ("http://10.0.0.2:1",), "b", ("http://c:2",))


def write_snapshot_db(config: ServerConfig, index: int, *, applied: int | None = None) -> Path:
    """Write a database file as if it had been received with the snapshot at `index`. The database
    lists two members."""
    path = get_snap_dir(config) / f"{index:016x}.snap.db"
    local_member = ClusterMember(LOCAL_ID, (PEER_URL,), "m")
    consistent_index = index if applied is None else applied
    meta = [
        (b"consistent_index", consistent_index.to_bytes(8, "big")),
        (b"term", (1).to_bytes(8, "big")),
    ]
    members = sorted(
        (b"%x" % member.id, member.to_json()) for member in (local_member, OTHER_MEMBER)
    )
    write_bolt_file(path, {b"members": [members], b"meta": [meta]})
    return path


def create_data_dir_behind_snapshot(directory: Path) -> ServerConfig:
    """Create a data directory whose latest snapshot is ahead of its database."""
    config = make_member_config(directory)
    create_data_dir(config, entries=20, applied=12)
    with boot_member(config) as booted:
        write_snapshot(booted, 15, peers=(OTHER_MEMBER.id,))
    return config


def test_restart_installs_snapshot_db(tmp_path: Path) -> None:
    config = create_data_dir_behind_snapshot(tmp_path)
    path = write_snapshot_db(config, 15)
    older = write_snapshot_db(config, 7)
    for _ in range(2):  # the second start finds the snapshot already installed
        with boot_member(config) as booted:
            assert (booted.applied, booted.term, booted.snapshot_index) == (15, 1, 15)
            assert booted.cluster.members[OTHER_MEMBER.id] == OTHER_MEMBER
            assert booted.storage.initial_state()[1] == ConfState((OTHER_MEMBER.id, LOCAL_ID))
            assert booted.storage.last_index() == 20
        assert not path.exists()
        assert not older.exists()
    assert list(get_snap_dir(config).glob("tmp*")) == []


def test_interrupted_install_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The received database is kept until the converted one has been installed."""
    config = create_data_dir_behind_snapshot(tmp_path)
    path = write_snapshot_db(config, 15)
    converted_names: list[str] = []

    async def interrupt_replace(self: Backend, converted: Path, on_replaced: None) -> None:
        converted_names.append(converted.name)
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(Backend, "replace", interrupt_replace)
        with pytest.raises(KeyboardInterrupt), boot_member(config):
            pass
    assert converted_names == ["tmp-kvorum.mdb"]
    assert path.exists()
    with boot_member(config) as booted:
        assert booted.applied == 15
    assert not path.exists()


def test_restart_ignores_snapshot_db_with_other_index(tmp_path: Path) -> None:
    config = create_data_dir_behind_snapshot(tmp_path)
    write_snapshot_db(config, 14)
    message = expect_boot_error(config, BadDataDirectoryError)
    assert message.endswith("kvorum.mdb ends at entry 12, before the snapshot at entry 15")


def test_snapshot_db_older_than_its_file_name_is_rejected(tmp_path: Path) -> None:
    """The file is kept, so every start fails with the same error."""
    config = create_data_dir_behind_snapshot(tmp_path)
    path = write_snapshot_db(config, 15, applied=13)
    assert "kvorum.mdb ends at entry 13, before" in expect_boot_error(config, BadDataDirectoryError)
    assert path.exists()


def test_obsolete_snapshot_db_is_not_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_member_config(tmp_path)
    create_data_dir(config, entries=20, applied=18)
    with boot_member(config) as booted:
        write_snapshot(booted, 15)
    write_snapshot_db(config, 15)
    monkeypatch.delattr(restart, "import_bolt_database")
    with boot_member(config) as booted:
        assert booted.applied == 18
