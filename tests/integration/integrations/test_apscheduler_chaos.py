"""10,000 runs in each mode, while schedulers are killed, paused and isolated, and servers are
killed. It takes four minutes for each kind of server, and only runs with --long."""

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

from kvorum import Client
from tests.harness.cluster import leader_of, start_cluster
from tests.harness.member import Member, MemberFactory
from tests.harness.rough_way import RoughWay
from tests.harness.wait import wait_for

JOBS, SECONDS = 50, 200
"""Each mode has this many jobs, and each job is due once per second."""
FAULT = 5
"""Seconds that a pause or an isolation lasts: longer than the schedulers' leases."""

pytestmark = pytest.mark.etcd


class Program:
    """A scheduler's process, with its own routes to the servers."""

    def __init__(self, kind: str, ways: list[RoughWay], log: Path) -> None:
        url = f"etcd://{','.join(f'127.0.0.1:{way.port}' for way in ways)}/?timeout=3"
        self.command = [sys.executable, Path(__file__).with_name("scheduling.py"), kind, url, log]
        self.ways = ways
        self.process = subprocess.Popen(self.command)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def kill(self) -> None:
        assert self.process.poll() is None
        self.stop()
        self.process = subprocess.Popen(self.command)
        time.sleep(FAULT)

    def pause(self) -> None:
        self.process.send_signal(signal.SIGSTOP)
        time.sleep(FAULT)
        self.process.send_signal(signal.SIGCONT)

    def isolate(self) -> None:
        """Requests that are under way still arrive, but their responses are lost."""
        for way in self.ways:
            way.is_down = True
        time.sleep(FAULT)
        for way in self.ways:
            way.smooth()


def add_jobs(db: Client, first: int) -> None:
    def iso(seconds: float) -> str:
        return datetime.fromtimestamp(seconds, UTC).isoformat()

    trigger = {"type": "interval", "seconds": 1, "end_date": iso(first + SECONDS - 0.5)}
    job = {"func": "__main__:work", "args": [], "kwargs": {}, "name": "work", "trigger": trigger}
    job |= {"executor": "default", "misfire_grace_time": None, "coalesce": False}
    for mode, n in product(("most", "least"), range(JOBS)):
        due = iso(first + 0.98 * n / JOBS - 0.49)
        db.put(f"jobs/{mode}{n}", json.dumps(job | {"max_instances": 1, "next_run_time": due}))


def kill_leader(members: list[Member]) -> None:
    member = leader_of(members)
    member.kill()
    time.sleep(FAULT)
    member.start()


@pytest.mark.long
@pytest.mark.parametrize("server", ["kvorum", "new_etcd"])
def test_ten_thousand_runs(
    server: str,
    store_factory: MemberFactory,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> None:
    members = [store_factory(request.getfixturevalue(server), name=name) for name in "abc"]
    (log := tmp_path / "runs").touch()
    faults: Counter[str] = Counter()
    with ExitStack() as stack:
        start_cluster(members)
        for member in members:
            stack.callback(member.kill)
        db = stack.enter_context(Client([one.endpoint for one in members], timeout=30))
        db = db.namespace("apscheduler/")
        programs = []
        for kind in ("background", "blocking", "asyncio"):
            ports = (int(one.endpoint.rpartition(":")[2]) for one in members)
            programs.append(
                Program(kind, [stack.enter_context(RoughWay(p, 0)) for p in ports], log)
            )
            stack.callback(programs[-1].stop)
        add_jobs(db, first := int(time.time()) + 5)
        plan = zip(cycle(("kill", "pause", "isolate", "server")), cycle(programs))
        while time.time() < first + SECONDS:
            time.sleep(2)
            fault, program = next(plan)
            kill_leader(members) if fault == "server" else getattr(program, fault)()
            faults[fault] += 1
        wait_for(lambda: not db.count(), "end of all jobs and runs", timeout=90, every=0.5)
        assert [program.process.poll() for program in programs] == [None] * 3
    lines = Counter(log.read_text().splitlines())
    found = {}
    for mode in ("most", "least"):
        runs = [f"{mode}{n} {first + second}" for n in range(JOBS) for second in range(SECONDS)]
        found[mode] = {
            "scheduled": len(runs),
            "doubled": sum(lines[f"start {run}"] > 1 for run in runs),
            "missing": sum(not lines[f"end {run}"] for run in runs),
        }
    print(f"\n{server}: {found}, faults: {dict(faults)}")
    assert found["most"]["doubled"] == found["least"]["missing"] == 0
    # The faults must have hit some runs. How many depends on how far the schedulers fall behind.
    assert 0 < found["most"]["missing"] + found["least"]["doubled"] < JOBS * SECONDS / 2
