"""A member starts from what a power cut can leave, but not from damage that looks similar."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum._member.backend import DB_FILE_NAME
from kvorum._member.config import ServerConfig
from kvorum._member.raft.types import NONE, Entry, EntryType, HardState
from kvorum._member.server.errors import LogLossError
from kvorum._member.wal.reader import read_log
from tests.integration.member.bootstrap.datadir_fixtures import (
    boot_member,
    create_data_dir,
    expect_boot_error,
    get_snap_dir,
    get_wal_dir,
    make_member_config,
    mark_applied,
)


@pytest.fixture
def config(tmp_path: Path) -> ServerConfig:
    return make_member_config(tmp_path)


def append_without_state(config: ServerConfig, entry: Entry, applied: int = 20) -> None:
    create_data_dir(config, applied=19)  # 20 committed entries in term 2
    with boot_member(config) as booted:
        booted.wal.write(booted.wal.encode(None, [entry]))
        mark_applied(booted, applied)


def test_entries_of_a_new_term_survive_without_their_state(config: ServerConfig) -> None:
    append_without_state(config, Entry(3, 21, EntryType.NORMAL, b""))
    with boot_member(config) as booted:
        assert booted.storage.initial_state()[0] == HardState(3, NONE, 20)
        assert booted.storage.last_index() == 21
    assert read_log(get_wal_dir(config)).hard_state == HardState(3, NONE, 20)


@pytest.mark.parametrize(
    ("entry", "applied"),
    [
        pytest.param(Entry(3, 21, EntryType.NORMAL, b""), 21, id="applied"),
        pytest.param(Entry(3, 20, EntryType.NORMAL, b""), 19, id="committed"),
        pytest.param(Entry(1 << 60, 21, EntryType.CONF_CHANGE_V2, b""), 20, id="misread-state"),
    ],
)
def test_other_entries_of_a_later_term_are_damage(
    config: ServerConfig, entry: Entry, applied: int
) -> None:
    append_without_state(config, entry, applied)
    assert "its last state is from term 2" in expect_boot_error(config, LogLossError)


def test_partial_first_database_is_created_again(config: ServerConfig) -> None:
    get_snap_dir(config).mkdir(parents=True)
    (get_snap_dir(config) / DB_FILE_NAME).touch()
    (get_snap_dir(config) / f"tmp-{DB_FILE_NAME}").write_bytes(bytes(8192))
    with boot_member(config) as booted:
        assert booted.storage.last_index() == 1
    assert not list(get_snap_dir(config).glob("tmp*"))
