"""Tests for which database counts after a conversion from or to etcd's format has failed."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import pytest

from kvorum._cli.framework.errors import CommandError
from kvorum._cli.utl import migrate
from kvorum._cli.utl.data_dir_files import resolve_database_path
from kvorum._member.backend import DB_FILE_NAME
from kvorum._member.bootstrap import restart
from kvorum._member.config import ServerConfig
from kvorum._member.server.errors import LogLossError
from kvorum._member.server.snapshots.bolt_import import import_bolt_database
from tests.integration.member.bootstrap.datadir_fixtures import boot_member, get_snap_dir
from tests.integration.member.bootstrap.test_received_snapshot_recovery import (
    create_data_dir_behind_snapshot,
    write_snapshot_db,
)


def migrate_to_etcd(config: ServerConfig) -> None:
    flags = {"data-dir": config.data_dir, "target-version": "", "to-etcd": True, "timeout": 1.0}
    migrate.run_migrate(flags)


@pytest.fixture
def config(tmp_path: Path) -> ServerConfig:
    """An etcd data directory that needs the received database of the snapshot at entry 15."""
    config = create_data_dir_behind_snapshot(tmp_path)
    migrate_to_etcd(config)
    return config


def fail_start_at(config: ServerConfig, step: str, error: type[Exception] = OSError) -> None:
    with (
        patch.object(restart, step, side_effect=error("injected")),
        pytest.raises(error, match="injected"),
        boot_member(config),
    ):
        pass


@pytest.mark.parametrize(
    "step",
    ["open_backend", "_load_membership", "_check_log_matches_database", "check_member_identity"],
)
def test_failed_start_keeps_only_etcd_databases(config: ServerConfig, step: str) -> None:
    received = write_snapshot_db(config, 15)
    contents = {path: path.read_bytes() for path in (received, received.with_name("db"))}
    fail_start_at(config, step)
    assert not received.with_name(DB_FILE_NAME).exists()
    assert {path: path.read_bytes() for path in contents} == contents
    with boot_member(config) as booted:
        assert booted.applied == 15
    assert not received.exists()


def test_copy_is_kept_after_manifest_update(config: ServerConfig) -> None:
    write_snapshot_db(config, 15)
    fail_start_at(config, "record_force_new_cluster_flag")
    with boot_member(config) as booted:
        assert booted.applied == 15


def test_database_that_was_moved_into_place_is_kept(config: ServerConfig, tmp_path: Path) -> None:
    received = write_snapshot_db(config, 15)
    import_bolt_database(received.rename(tmp_path / "bolt"), received)
    fail_start_at(config, "check_member_identity")
    with boot_member(config) as booted:
        assert booted.applied == 15


def test_copy_kept_for_repair_does_not_overwrite_newer_etcd_database(config: ServerConfig) -> None:
    fail_start_at(config, "_check_log_matches_database", LogLossError)
    write_snapshot_db(config, 18).replace(get_snap_dir(config) / "db")
    with pytest.raises(CommandError, match="db is newer than"):
        migrate_to_etcd(config)


def test_tools_ignore_stale_etcd_database(config: ServerConfig) -> None:
    write_snapshot_db(config, 15)
    with boot_member(config):
        pass
    (get_snap_dir(config) / DB_FILE_NAME).unlink()
    with pytest.raises(CommandError, match=f"{DB_FILE_NAME}: no such file"):
        resolve_database_path(Path(config.data_dir))
    with pytest.raises(CommandError, match=f"{DB_FILE_NAME}: no such file"):
        migrate_to_etcd(config)


@pytest.mark.parametrize("step", ["copy_database", "durable_rename"])
def test_interrupted_migration_can_be_repeated(tmp_path: Path, step: str) -> None:
    config = create_data_dir_behind_snapshot(tmp_path)
    with patch.object(migrate, step, side_effect=OSError), pytest.raises(CommandError):
        migrate_to_etcd(config)
    for _ in range(2):
        migrate_to_etcd(config)
        assert resolve_database_path(Path(config.data_dir)).name == "db"
