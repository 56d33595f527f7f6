"""Tests that long commands show their progress in a terminal, and nothing in a pipe."""

from __future__ import annotations

import asyncio
import os
import pty
import re
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import async_test, make_member_config
from harness.polling import wait_for
from kvorum import Client
from kvorum._common.progress import PHASE_LISTENER, Measure
from kvorum._hosting.provisioning.database_io import copy_database
from kvorum._hosting.provisioning.source_database import open_database_readonly
from kvorum._member.backend import Backend, Bucket
from kvorum._member.backend.bulk_load import write_database
from kvorum._member.backend.defrag import DefragJob
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.server.snapshots import db_stream
from kvorum._member.server.snapshots.db_chunk_sources import DatabaseChunkSource, open_bolt_source
from kvorum.embed import Member
from kvorum.testing.members import Factory
from tests.integration.cli.ctl.etcdctl_comparison import KVORUMCTL_COMMAND

ERASE = "\r\x1b[K"
SCRIPT = """
import time
from kvorum._cli.framework.progress_bar import _running_bars, show_progress
from kvorum._common import log
from kvorum._common.progress import report_phase

def wait_for_line():
    while not _running_bars[0]._is_drawn:
        time.sleep(0.01)

with show_progress("Quick"):
    time.sleep(0.2)
with show_progress("Waiting"):
    wait_for_line()
    log.get_logger().info("halfway")
    report_phase("Copying", lambda: 0.5)
    wait_for_line()
print("done")
"""


def run_in_terminal(command: Sequence[str], output: bytearray | None = None) -> str:
    """Return what the command has written. Other threads can follow that in ``output``."""
    master, slave = pty.openpty()
    output = bytearray() if output is None else output
    with subprocess.Popen(command, stdin=slave, stdout=slave, stderr=slave):
        os.close(slave)
        with suppress(OSError):  # the child has closed the terminal
            while data := os.read(master, 4096):
                output += data
    os.close(master)
    return re.sub(r" *(?=\r\x1b\[K)|\x1b\[[\d;]*m", "", output.decode())  # padding and colors


def run_in_pipe(command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.slow
def test_line_appears_late_keeps_ticking_and_gives_way_to_other_output() -> None:
    output = run_in_terminal([sys.executable, "-c", SCRIPT])
    assert "Quick" not in output
    times = re.findall(r"\[K(\d:\d\d) ", output)
    assert "0:00" < times[0] < times[-1]
    assert f"  Waiting{ERASE}{{" in output, "the log line must start on an empty line"
    assert "━" * 10 in output
    assert output.endswith(f" 50%  Copying{ERASE}done\r\n")


@pytest.mark.parametrize("is_bolt", [False, True])
def test_scans_of_a_database_report_how_far_they_are(tmp_path: Path, is_bolt: bool) -> None:
    path = tmp_path / "kvorum.mdb"
    rows = [(bytes(encode_rev_key(rev)), os.urandom(300)) for rev in range(2, 2002)]
    write_database(path, [(Bucket.KEY, rows)])
    if is_bolt:
        with open_database_readonly(path, 1) as source:
            copy_database(source, path := tmp_path / "db", to_etcd=True)
    phases: dict[str, Measure | None] = {}
    token = PHASE_LISTENER.set(phases.__setitem__)
    try:
        with open_database_readonly(path, 1) as source:
            for label in ("Reading the database", "Reading the database (pass 2)"):
                fractions = []
                for _ in source.view.chunks(Bucket.KEY, 500):
                    measure = phases[label]
                    assert measure is not None
                    fractions.append(measure())
                assert fractions == pytest.approx([0.25, 0.5, 0.75, 1], rel=0.2)
    finally:
        PHASE_LISTENER.reset(token)


@pytest.mark.slow
def test_compaction_shows_its_percentage_only_in_a_terminal(kvorum_factory: Factory) -> None:
    with (
        kvorum_factory.member(compaction_batch_limit=2, compaction_sleep_interval=0.1) as member,
        Client(member.endpoint) as client,
    ):
        for _ in range(150):
            client.put("a", "b")
        command = [*KVORUMCTL_COMMAND, "--endpoints", member.endpoint, "compaction", "--physical"]
        output = run_in_terminal([*command, "--command-timeout=1m", "60"])
        assert len(set(re.findall(r"(\d+)%  Compacting", output))) > 1
        assert output.endswith(f"{ERASE}compacted revision 60\r\n")
        piped = run_in_pipe([*command, "--command-timeout=1m", "100"])
        assert (piped.stdout, piped.stderr) == ("compacted revision 100\n", "")
        assert (
            "add --command-timeout" in run_in_pipe([*command, "--command-timeout=1s", "150"]).stderr
        )


@pytest.mark.slow
@async_test
async def test_defrag_shows_the_size_of_the_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_copy, screen = DefragJob.make_copy, bytearray()

    def copy_slowly(job: DefragJob) -> None:
        make_copy(job)
        wait_for(lambda: b"%" in screen, "a percentage")

    monkeypatch.setattr(DefragJob, "make_copy", copy_slowly)
    async with Member(make_member_config(tmp_path)) as member:
        command = [*KVORUMCTL_COMMAND, "--endpoints", member.client_url, "defrag"]
        output = await asyncio.to_thread(
            run_in_terminal, [*command, "--command-timeout=1m"], screen
        )
    assert f"%  Defragmenting {member.client_url}{ERASE}" in output
    assert f"{ERASE}Finished defragmenting" in output


@pytest.mark.slow
@async_test
async def test_snapshot_save_waits_longer_than_the_default_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    screen = bytearray()

    async def open_slowly(backend: Backend) -> DatabaseChunkSource:
        await asyncio.sleep(5.5)
        await poll_until(lambda: b"Waiting" in screen)
        return await open_bolt_source(backend)

    monkeypatch.setattr(db_stream, "open_bolt_source", open_slowly)
    async with Member(make_member_config(tmp_path)) as member:
        command = [*KVORUMCTL_COMMAND, "--endpoints", member.client_url, "snapshot", "save"]
        output, limited = await asyncio.gather(
            asyncio.to_thread(run_in_terminal, [*command, str(tmp_path / "a")], screen),
            asyncio.to_thread(run_in_pipe, [*command, str(tmp_path / "b"), "--command-timeout=1s"]),
        )
    assert "  Waiting for the member to prepare the snapshot" in output
    assert f"{ERASE}Snapshot saved" in output
    assert "add --command-timeout" in limited.stderr
