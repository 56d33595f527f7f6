"""Run jobs 10,000 times in each delivery mode (at most once and at least once) while injecting
faults.

The test kills, pauses and isolates schedulers, and also kills servers. It takes four minutes per
server type, and runs only with --long.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack
from datetime import UTC, datetime
from itertools import cycle, product
from pathlib import Path

import pytest

from harness.flaky_proxy import FlakyProxy
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import start_cluster, wait_for_leader
from kvorum import Client

JOBS_PER_MODE, DURATION_SECONDS = 50, 200
"""Each job is scheduled to run once per second for `DURATION_SECONDS`."""
FAULT_SECONDS = 5
"""How long each fault lasts. Must exceed the schedulers' lease TTL."""

pytestmark = pytest.mark.etcd


class SchedulerProcess:
    """A scheduler process that connects to each server through a separate proxy."""

    def __init__(self, kind: str, proxies: list[FlakyProxy], log: Path) -> None:
        url = f"etcd://{','.join(f'127.0.0.1:{proxy.port}' for proxy in proxies)}/?timeout=3"
        self.command = [
            sys.executable,
            Path(__file__).with_name("apscheduler_process.py"),
            kind,
            url,
            log,
        ]
        self.proxies = proxies
        self.process = subprocess.Popen(self.command)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def kill(self) -> None:
        assert self.process.poll() is None
        self.stop()
        self.process = subprocess.Popen(self.command)
        time.sleep(FAULT_SECONDS)

    def pause(self) -> None:
        self.process.send_signal(signal.SIGSTOP)
        time.sleep(FAULT_SECONDS)
        self.process.send_signal(signal.SIGCONT)

    def isolate(self) -> None:
        """Cut the network. In-flight requests still arrive, but their responses are lost."""
        for proxy in self.proxies:
            proxy.is_down = True
        time.sleep(FAULT_SECONDS)
        for proxy in self.proxies:
            proxy.clear_faults()


def add_jobs(db: Client, start_time: int) -> None:
    def format_iso_time(seconds: float) -> str:
        return datetime.fromtimestamp(seconds, UTC).isoformat()

    trigger = {
        "type": "interval",
        "seconds": 1,
        "end_date": format_iso_time(start_time + DURATION_SECONDS - 0.5),
    }
    job = {"func": "__main__:run_job", "args": [], "kwargs": {}, "name": "work", "trigger": trigger}
    job |= {"executor": "default", "misfire_grace_time": None, "coalesce": False}
    for mode, n in product(("most", "least"), range(JOBS_PER_MODE)):
        due = format_iso_time(start_time + 0.98 * n / JOBS_PER_MODE - 0.49)
        db.put(f"jobs/{mode}{n}", json.dumps(job | {"max_instances": 1, "next_run_time": due}))


def kill_leader(members: list[MemberProcess]) -> None:
    member = wait_for_leader(members)
    member.kill()
    time.sleep(FAULT_SECONDS)
    member.start()


@pytest.mark.long
@pytest.mark.parametrize("server", ["kvorum", "etcd37_binary"])
def test_run_guarantees_hold_under_faults(
    server: str,
    shared_server_factory: MemberFactory,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> None:
    members = [shared_server_factory(request.getfixturevalue(server), name=name) for name in "abc"]
    (log := tmp_path / "runs").touch()
    faults: Counter[str] = Counter()
    with ExitStack() as stack:
        start_cluster(members)
        for member in members:
            stack.callback(member.kill)
        db = stack.enter_context(Client([member.endpoint for member in members], timeout=30))
        db = db.namespace("apscheduler/")
        schedulers = []
        for kind in ("background", "blocking", "asyncio"):
            ports = (int(member.endpoint.rpartition(":")[2]) for member in members)
            schedulers.append(
                SchedulerProcess(kind, [stack.enter_context(FlakyProxy(p, 0)) for p in ports], log)
            )
            stack.callback(schedulers[-1].stop)
        add_jobs(db, start_time := int(time.time()) + 5)
        plan = zip(cycle(("kill", "pause", "isolate", "server")), cycle(schedulers))
        while time.time() < start_time + DURATION_SECONDS:
            time.sleep(2)
            fault, scheduler = next(plan)
            kill_leader(members) if fault == "server" else getattr(scheduler, fault)()
            faults[fault] += 1
        wait_for(lambda: not db.count(), "end of all jobs and runs", timeout=90, interval=0.5)
        assert [scheduler.process.poll() for scheduler in schedulers] == [None] * 3
    lines = Counter(log.read_text().splitlines())
    results = {}
    for mode in ("most", "least"):
        runs = [
            f"{mode}{n} {start_time + second}"
            for n in range(JOBS_PER_MODE)
            for second in range(DURATION_SECONDS)
        ]
        results[mode] = {
            "scheduled": len(runs),
            "doubled": sum(lines[f"start {run}"] > 1 for run in runs),
            "missing": sum(not lines[f"end {run}"] for run in runs),
        }
    print(f"\n{server}: {results}, faults: {dict(faults)}")
    assert results["most"]["doubled"] == results["least"]["missing"] == 0
    # Check that the faults affected at least some runs. The exact number depends on how far the
    # schedulers fall behind.
    assert (
        0
        < results["most"]["missing"] + results["least"]["doubled"]
        < JOBS_PER_MODE * DURATION_SECONDS / 2
    )
