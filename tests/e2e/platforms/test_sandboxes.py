"""The server needs no priority, limit or hint, and ignores the files in its working directory."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from harness.grpc_client import COMPACT, DEFRAGMENT, PUT
from harness.member_process import MemberFactory, MemberProcess
from harness.process_cluster import call_member
from harness.seccomp import make_filter_prefix

RESOURCE_CALLS = ("setpriority", "setrlimit", "ioprio_set", "sched_setaffinity")
HINT_CALLS = ("fadvise64", "fallocate", "io_setup", "madvise", "mincore", "prctl", "setitimer")


def start_with_prefix(member: MemberProcess, prefix: Sequence[str]) -> None:
    """Start a member, and make it use its sidecar and its workers."""
    command = [*prefix, *member.build_command()]
    member.build_command = lambda: command
    member.start()
    revision = call_member(member, PUT, key=b"a").header.revision
    call_member(member, COMPACT, revision=revision, physical=True)
    call_member(member, DEFRAGMENT)
    for arguments in (["doctor"], ["snapshot", "save", str(member.directory / "backup.db")]):
        result = subprocess.run(
            [f"{member.binary}ctl", f"--endpoints={member.endpoint}", *arguments],
            capture_output=True,
            text=True,
        )
        assert not result.returncode, result
    assert "exited unexpectedly" not in member.log_text()
    assert "Traceback" not in member.log_text()


def find_sidecar(member: MemberProcess) -> int:
    command = ["pgrep", f"--parent={member.process.pid}", "--full", "kvorum._operations.sidecar"]
    return int(subprocess.check_output(command))


@pytest.mark.parametrize(
    "prefix",
    [
        pytest.param(make_filter_prefix("KILL", *RESOURCE_CALLS), id="killed"),
        pytest.param(
            make_filter_prefix("EPERM", "getpriority", *RESOURCE_CALLS, *HINT_CALLS), id="refused"
        ),
        pytest.param(["sh", "-c", 'ulimit -d 600000 && exec "$@"', "sh"], id="limited"),
    ],
)
def test_member_works_without_tuning(
    members: MemberFactory, kvorum: Path, prefix: list[str]
) -> None:
    start_with_prefix(members(kvorum), prefix)


def test_sidecar_is_tuned_if_a_filter_allows_it(members: MemberFactory, kvorum: Path) -> None:
    start_with_prefix(member := members(kvorum), make_filter_prefix("KILL", "ioprio_set"))
    sidecar = find_sidecar(member)
    assert os.getpriority(os.PRIO_PROCESS, sidecar) == min(19, os.nice(0) + 10)
    limits = Path(f"/proc/{sidecar}/limits").read_text().splitlines()
    assert next(line for line in limits if "data size" in line).split()[3] != "unlimited"


def test_modules_in_the_working_directory_are_ignored(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    for name in ("asyncio", "pickle", "kvorum"):
        (tmp_path / f"{name}.py").write_text(f"open({str(tmp_path / 'imported')!r}, 'w')")
    (tmp_path / "x.dist-info").mkdir()
    (tmp_path / "x.dist-info/METADATA").write_bytes(b"\xff")
    start_with_prefix(members(kvorum), ["env", f"--chdir={tmp_path}"])
    assert not (tmp_path / "imported").exists()
