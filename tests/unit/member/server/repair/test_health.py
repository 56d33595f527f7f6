"""Tests for the states of a member's health, and for how faults reach the next start."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from kvorum._common import errors
from kvorum._member.backend import CorruptDatabaseError
from kvorum._member.server.errors import (
    DivergedDatabaseError,
    LogLossError,
    UnverifiedDatabaseError,
)
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.health import (
    DataHealth,
    HealthEvent,
    HealthState,
    is_corruption_error,
)


def load_health(directory: Path) -> DataHealth:
    return DataHealth(DataDirManifest(directory))


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (OSError(), HealthState.HEALTHY),
        (UnverifiedDatabaseError(), HealthState.UNVERIFIED),
        (CorruptDatabaseError(), HealthState.SUSPECT),
        (DivergedDatabaseError(), HealthState.DIVERGED),
        (LogLossError(), HealthState.LOG_LOST),
    ],
)
def test_failure_reaches_next_start(tmp_path: Path, error: Exception, state: HealthState) -> None:
    health = load_health(tmp_path)
    assert health.record_failure(error) is error
    assert not health.is_running
    assert not health.may_send_data
    assert load_health(tmp_path).state is state


@pytest.mark.parametrize(
    ("fault", "ways_out"),
    [
        (HealthState.SUSPECT, {HealthEvent.DATABASE_REPLACED, HealthEvent.DATABASE_SALVAGED}),
        (HealthState.DIVERGED, {HealthEvent.DATABASE_REPLACED}),
        (HealthState.LOG_LOST, {HealthEvent.LOG_LOSS_ACCEPTED}),
    ],
)
def test_no_other_events_clear_a_fault(
    tmp_path: Path, fault: HealthState, ways_out: set[HealthEvent]
) -> None:
    manifest = DataDirManifest(tmp_path)
    for events in product(set(HealthEvent) - ways_out, repeat=2):
        manifest.update(fault=fault)
        health = DataHealth(manifest)
        for event in events:
            health.handle(event)
        assert not DataHealth(manifest).is_running, events


def test_dispute_outlasts_blocked_entry(tmp_path: Path) -> None:
    health, seen = load_health(tmp_path), []
    health.listeners.append(lambda: seen.append(health.rejection_error))
    for event in ("APPLY_BLOCKED", "DISPUTE_BEGAN", "APPLY_RESUMED", "DISPUTE_ENDED"):
        health.handle(HealthEvent[event])
    assert seen == [errors.RepairInProgress, errors.Corrupt, None]


def test_unknown_fault_is_not_ignored(tmp_path: Path) -> None:
    DataDirManifest(tmp_path).update(fault="from a later release")
    assert load_health(tmp_path).state is HealthState.SUSPECT


def test_failure_to_record_fault_prevents_automatic_restart(tmp_path: Path) -> None:
    error = load_health(tmp_path / "missing").record_failure(DivergedDatabaseError("it differs"))
    assert str(error).startswith("it differs. The next start would not know that")
    assert not is_corruption_error(error)


def test_recording_a_fault_needs_no_new_file(tmp_path: Path) -> None:
    manifest = DataDirManifest(tmp_path)
    manifest.update(member_id=7)
    reserved = (tmp_path / "manifest.tmp").stat()
    DataHealth(manifest).record_failure(DivergedDatabaseError(""))
    assert manifest.path.stat().st_ino == reserved.st_ino
    assert manifest.path.stat().st_size <= reserved.st_size
