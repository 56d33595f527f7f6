"""Tests for how `doctor` selects and explains the exit reports of stopped members."""

from __future__ import annotations

import fcntl
import os
import struct
from pathlib import Path
from typing import Any

import pytest

from kvorum._cli.ctl.doctor.command import format_diagnosis
from kvorum._cli.ctl.doctor.local_member_files import add_local_exit_reports
from kvorum._common.member_env_file import DIR_ENV_VAR
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.ipc.exit_report import (
    EXIT_REPORT_FILE,
    FILE_SIZE_BYTES,
    LastKnownMemberIdentity,
    MemberExitReport,
    encode_exit_report_file,
)
from kvorum._operations.sidecar.insight.exit_reports import attach_exit_reports
from kvorum._operations.sidecar.insight.rules.member_exit_reasons import (
    add_exit_reasons_to_findings,
)
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    NOW_MS,
    diagnose_members,
    format_finding,
    get_findings,
    make_report,
    make_unresponsive_report,
)


def make_exit_report(time: int = NOW_MS, **fields: Any) -> pb.LastWords:
    return pb.LastWords(member=3, time=time, error="it broke", **fields)


def get_assigned_report_time(
    first: pb.LastWords, second: pb.LastWords, third: pb.MemberReport
) -> int:
    """Give two peers one exit report each. Return the time of the report that is chosen for the
    third member, or 0 if neither is chosen."""
    peers = [make_report("n1", heard_words=[first]), make_report("n2", heard_words=[second])]
    attach_exit_reports([*peers, third])
    return third.last_words.time


def test_newest_exit_report_applies_unless_member_has_run_since() -> None:
    assert (
        get_assigned_report_time(
            make_exit_report(2), make_exit_report(1, withdrawn=True), make_unresponsive_report("n3")
        )
        == 2
    )
    assert not get_assigned_report_time(
        make_exit_report(2, withdrawn=True), make_exit_report(2), make_unresponsive_report("n3")
    )
    assert not get_assigned_report_time(make_exit_report(2), make_exit_report(2), make_report("n3"))


def test_corrupt_member_is_replaced_only_with_quorum() -> None:
    corrupt = make_unresponsive_report(
        "n3", last_words=make_exit_report(cause=pb.LastWords.DAMAGED, place="/my data")
    )
    (finding,) = get_findings("silent", make_report("n1"), make_report("n2"), corrupt)
    assert finding.fault == "n3 stopped because one of its files is damaged."
    assert finding.command.startswith("kvorumctl member replace n3")
    assert get_findings("silent", corrupt)[0].command == "kvorumutl verify '/my data'"


def test_local_exit_report_applies_until_wal_is_written_again(tmp_path: Path) -> None:
    wal = tmp_path / "member" / "0.wal"
    wal.parent.mkdir()
    wal.touch()
    identity = LastKnownMemberIdentity(3, 1, "n3", [], [], str(wal.parent))
    longest = "\N{FIRE}" * 10_000
    content = encode_exit_report_file(
        identity, MemberExitReport(3, NOW_MS, "DISK_FULL", longest, longest)
    )
    assert len(content) == FILE_SIZE_BYTES
    (tmp_path / EXIT_REPORT_FILE).write_bytes(content)
    for mtime, is_current in ((NOW_MS / 1000, True), (NOW_MS / 1000 + 60, False)):
        os.utime(wal, (mtime, mtime))
        diagnosis = diagnose_members(
            make_report("n1"), make_report("n2"), make_unresponsive_report("n3")
        )
        add_local_exit_reports(diagnosis, {"ETCD_DATA_DIR": str(tmp_path)})
        assert ("its disk is full" in diagnosis.findings[0].fault) is is_current


def test_prerequisite_for_start_is_printed() -> None:
    port_in_use = make_unresponsive_report(
        "n3", last_words=make_exit_report(cause=pb.LastWords.PORT_IN_USE, place="0.0.0.0:2380")
    )
    lines = format_diagnosis(diagnose_members(make_report("n1"), make_report("n2"), port_in_use))
    assert "Stop the program that uses the port (`ss -ltnp sport = :2380`" in list(lines)[-1]


@pytest.mark.realtime
def test_doctor_detects_that_local_member_is_not_running(tmp_path: Path) -> None:
    member_dir = MemberDir(str(tmp_path))
    path = Path(member_dir.data_dir, EXIT_REPORT_FILE)
    path.parent.mkdir(parents=True)
    path.write_bytes(
        encode_exit_report_file(LastKnownMemberIdentity(3, 1, "n3", [], [], str(path.parent)), None)
    )
    Path(member_dir.address_file).write_text("192.0.2.77 default route\n")
    unresponsive = make_unresponsive_report("n3", "no response within 1 s")

    def get_first_finding() -> pb.Finding:
        diagnosis = diagnose_members(make_report("n1"), make_report("n2"), unresponsive)
        add_local_exit_reports(diagnosis, {DIR_ENV_VAR: member_dir.path})
        return diagnosis.findings[0]

    with path.open() as lock_file:
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        assert get_first_finding().fault == "n3 is not responding."
    with (path.parent / "0.wal").open("wb") as etcd_wal:
        fcntl.fcntl(etcd_wal, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))
        assert get_first_finding().fault == "n3 is not responding."
    assert get_first_finding().fault == "n3 is not running."
    assert "no longer has the address 192.0.2.77" in get_first_finding().figures


@pytest.mark.parametrize("silence", ["connection refused", "no response within 1 s"])
def test_exit_reason_is_given_once_without_majority(silence: str) -> None:
    """A member that may only be cut off has no finding of its own to carry the reason."""
    full = make_exit_report(cause=pb.LastWords.DISK_FULL)
    diagnosis = diagnose_members(
        make_report("n1", state=pb.MemberReport.FOLLOWER, leader=0),
        make_unresponsive_report("n2", silence),
        make_unresponsive_report("n3", silence, last_heard=NOW_MS, last_words=full),
    )
    # On n3's machine, `doctor` finds the same report in the data directory.
    add_exit_reasons_to_findings(diagnosis.findings, diagnosis.members)
    text = " ".join(map(format_finding, diagnosis.findings))
    assert text.count("n3 stopped because its disk is full.") == 1
    assert text.count("Free space on the disk") == 1
