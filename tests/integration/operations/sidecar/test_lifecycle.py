"""Tests that the sidecar process starts on demand, and that the member keeps working if the sidecar
dies."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    run_embedded_member,
)
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from harness.member_process import MemberFactory
from harness.polling import wait_for
from kvorum._common.current_process import read_proc_stat
from kvorum._member.ipc.connection import ProcessConnection
from kvorum._member.server.sidecar import supervisor
from kvorum._member.server.sidecar.supervisor import MAX_UNACKED_REPORTS
from kvorum.embed import Member
from tests.integration.operations.sidecar.insight.async_insight_client import call_insight

pytestmark = pytest.mark.realtime


def get_child_pids() -> set[int]:
    """Return the PIDs of this process's running children."""
    pids = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
    return {int(pid) for pid in pids if read_proc_stat(int(pid))[:1] not in ([], ["Z"])}


@async_test
async def test_sidecar_starts_on_first_request_and_stops_with_member(tmp_path: Path) -> None:
    before = get_child_pids()
    async with Member(make_member_config(tmp_path)) as member:
        client = MemberClient(member.config)
        await client.put(b"/app/a", b"1")
        assert get_child_pids() <= before
        assert (await call_insight(client, "Tree")).keys == 1
        [pid] = get_child_pids() - before
        assert os.getpriority(os.PRIO_PROCESS, pid) == min(os.nice(0) + 10, 19)
        # The sidecar has its own process group, so that Ctrl-C does not reach it.
        assert os.getpgid(pid) != os.getpgid(0)
        autogroup = Path(f"/proc/{pid}/autogroup")
        if os.access(autogroup, os.R_OK) and os.getsid(pid) == pid:
            # Send the signal that the sidecar normally receives after using one second of CPU time.
            os.kill(pid, signal.SIGPROF)
            await poll_until(lambda: autogroup.read_text().endswith("nice 10\n"))
        # The sidecar also knows about events from before it started.
        texts = [event.text for event in (await call_insight(client, "Events")).events]
        assert "m became leader" in texts
        os.kill(pid, signal.SIGKILL)
        await poll_until(lambda: pid not in get_child_pids())
        await client.put(b"/app/b", b"2")
        # The next request waits for a new sidecar, which has the same history.
        assert (await call_insight(client, "Tree")).keys == 2
        assert "m became leader" in [
            event.text for event in (await call_insight(client, "Events")).events
        ]
        [new_pid] = get_child_pids() - before
        assert new_pid != pid
        await client.close()
    assert get_child_pids() <= before


@async_test
async def test_sidecar_reopens_replaced_database(tmp_path: Path) -> None:
    """Defragmentation creates a new file, while the sidecar still has the old file open."""
    async with Member(make_member_config(tmp_path)) as member:
        client = MemberClient(member.config)
        for round_ in range(3):
            await client.put(b"/app/%d" % round_, b"x" * 10_000)
            assert (await call_insight(client, "Tree", prefix=b"/app/")).keys == round_ + 1
            await member.server.state.backend.defrag()
        await client.close()


@pytest.mark.slow
def test_failed_task_restarts_the_sidecar(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import sys\n"
        "if 'kvorum._operations.sidecar' in sys.orig_argv:\n"
        "    from kvorum._operations.sidecar.insight.service import InsightService\n"
        "    async def fail(self): raise KeyError('injected')\n"
        "    InsightService.run_size_tracking = fail\n"
    )
    member = members(kvorum)
    member.env = {"PYTHONPATH": str(tmp_path)}
    member.start()
    wait_for(lambda: member.log_text().count("KeyError('injected')") >= 2, "a second sidecar")
    assert member.running


class UnresponsiveSidecar:
    """A fake sidecar that connects but never reads or responds."""

    def __init__(self) -> None:
        self.killed = asyncio.Event()

    async def __call__(self, connection: ProcessConnection) -> UnresponsiveSidecar:
        connection.connection_made(self)
        self.connection = connection
        self.bytes_written = 0
        return self

    def write(self, data: bytes) -> None:
        self.bytes_written += len(data)

    def get_write_buffer_size(self) -> int:
        return self.bytes_written

    def close(self) -> None: ...

    def kill(self) -> None:
        self.killed.set()
        self.connection.connection_lost(None)

    async def wait_for_exit(self) -> str:
        return "killed"


@async_test
async def test_unresponsive_sidecar_is_killed(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        sidecar, unresponsive = member.server.sidecar, UnresponsiveSidecar()
        sidecar.launch = unresponsive
        sidecar.keep_running()
        await poll_until(lambda: sidecar._connection is not None)
        for _ in range(MAX_UNACKED_REPORTS - 1):
            sidecar.tick()
        assert not unresponsive.killed.is_set()
        await client.put(b"a")
        sidecar.tick()
        assert unresponsive.killed.is_set()
        assert await get_sidecar_insight(member)  # a new sidecar is started


@async_test
async def test_slow_sidecar_does_not_grow_server_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "MAX_UNSENT_BYTES", 20_000)
    monkeypatch.setattr(supervisor, "MAX_RETAINED_BYTES", 20_000)
    async with run_embedded_member(tmp_path) as (member, client):
        sidecar, unresponsive = member.server.sidecar, UnresponsiveSidecar()
        sidecar.launch = unresponsive
        sidecar.keep_running()
        await poll_until(lambda: sidecar._connection is not None)
        for number in range(200):
            await client.put(b"/%d" % number)
            sidecar.send_report()
        assert unresponsive.bytes_written < 30_000
        assert sidecar._retained_bytes < 25_000
        assert sidecar._dropped > 50


@async_test
async def test_lost_reports_do_not_cause_wrong_responses(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.put(b"a")
        insight = await get_sidecar_insight(member)
        member.server.reporter.take_report()  # discard a report
        lost = await client.put(b"b")
        member.server.reporter.take_report()
        reported = await client.put(b"c")
        writers = (await call_insight(client, "Writers", revisions=[lost, reported])).writers
        assert [writer.address for writer in writers] == ["", "127.0.0.1"]
        assert insight.authors.get(lost).time is None


@async_test
async def test_failed_launch_is_retried(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        attempts = 0

        async def failing_launch(connection: ProcessConnection) -> Any:
            nonlocal attempts
            attempts += 1
            raise OSError("no more processes")

        sidecar = member.server.sidecar
        original_launch, sidecar.launch = sidecar.launch, failing_launch
        request = asyncio.create_task(call_insight(client, "Tree"))
        await poll_until(lambda: attempts)
        await client.put(b"a")
        sidecar.launch = original_launch
        assert (await request).keys == 1
