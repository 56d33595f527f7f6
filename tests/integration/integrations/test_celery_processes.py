"""Real beat processes, a real worker and a real broker, with faults between recording a run and
sending it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime
from itertools import cycle, product
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import uuid4

import pytest

from kvorum import Client
from tests.harness.cluster import start_cluster
from tests.harness.member import Member, MemberFactory
from tests.harness.rough_way import RoughWay
from tests.harness.wait import wait_for

MODES: Final = ("most", "least")


class Tally(NamedTuple):
    scheduled: int
    missing: int
    doubled: int


class Machine:
    """A beat process, with its own network path to each server."""

    def __init__(self, site: Site, number: int) -> None:
        self.site = site
        self.ways = [site.stack.enter_context(RoughWay(m.client_port, 0)) for m in site.servers]
        self.log = site.folder / f"beat-{number}.log"
        self.start()

    def start(self) -> None:
        self.log.write_text("")
        ports = [way.port for way in self.ways]
        self.process = self.site.celery(ports, "beat", "-S", "kvorum", "-linfo", f"-f{self.log}")

    def count(self, text: str) -> int:
        assert self.process.poll() is None, self.log.read_text()
        return self.log.read_text().count(f"beat: {text}")

    def isolate(self, is_down: bool) -> None:
        for way in self.ways:
            way.is_down = is_down


class Site:
    """Machines that run beat, and a worker."""

    def __init__(self, stack: ExitStack, folder: Path, servers: list[Member], **conf: Any) -> None:
        self.stack, self.folder, self.servers, self.conf = stack, folder, servers, conf
        self.prefix = f"{uuid4()}/"
        (folder / "queue").mkdir()
        client = stack.enter_context(Client([server.endpoint for server in servers], timeout=30))
        self.db = client.namespace(f"{self.prefix}celery/beat/")
        self.celery([server.client_port for server in servers], "worker", "--pool=solo")
        self.machines: list[Machine] = []

    def celery(self, ports: list[int], *arguments: str) -> subprocess.Popen[bytes]:
        url = f"etcd://{','.join(f'127.0.0.1:{port}' for port in ports)}/{self.prefix}"
        settings = json.dumps(self.conf | {"kvorum_url": url})
        with (self.folder / "output").open("a") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", "celery", "-q", "-A", "celery_app", *arguments],
                cwd=self.folder,
                env=os.environ | {"PYTHONPATH": str(Path(__file__).parent), "SETTINGS": settings},
                stdout=output,
                stderr=output,
            )
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def candidates(self) -> list[str]:
        """The keys of the leader and the standbys, in order."""
        found = sorted(self.db.range(prefix="leader/"), key=lambda entry: entry.create_revision)
        return [entry.key for entry in found]

    def wait_for_all(self) -> None:
        wait_for(lambda: len(self.candidates()) == len(self.machines), "standbys", every=0.1)

    def trap(self, mode: str) -> Machine:
        """Return the leader, frozen between recording a run and sending it."""
        (self.folder / f"trap-{mode}").touch()
        trapped = wait_for(lambda: next(self.folder.glob("trapped-*"), None), "trapped leader")
        trapped.unlink()
        (machine,) = (m for m in self.machines if trapped.name == f"trapped-{m.process.pid}")
        os.waitid(os.P_PID, machine.process.pid, os.WSTOPPED)
        return machine

    def fault(self, kind: str, mode: str) -> None:
        """Cause a fault in the window, and return once it is over."""
        self.wait_for_all()
        machine = self.trap(mode)
        leader, standbys = self.candidates()[0], machine.count("Standing by")
        if kind == "server":
            server = next(s for s in self.servers if b"is_leader 1" in s.http("/metrics")[1])
            server.kill()
            machine.process.send_signal(signal.SIGCONT)
            server.start()
            return
        if kind == "kill":
            machine.process.kill()
        elif kind == "isolate":
            machine.isolate(True)
            machine.process.send_signal(signal.SIGCONT)
        wait_for(lambda: leader not in self.candidates(), "takeover", every=0.1)
        if kind == "kill":
            machine.start()
            return
        self.wait_for_runs()
        machine.isolate(False)
        machine.process.send_signal(signal.SIGCONT)
        wait_for(lambda: machine.count("Standing by") > standbys, "former leader", every=0.1)

    def recorded(self) -> dict[str, int]:
        """The due time of each entry's last run, in milliseconds."""
        return {entry.key: entry.json()["due"] for entry in self.db.namespace("runs/").range()}

    def wait_for_runs(self) -> None:
        """Wait until every entry has run again. On a busy machine, the leader may be behind."""
        wait_for(lambda: len(self.recorded()) == len(self.conf["beat_schedule"]), "records")
        before = self.recorded()
        wait_for(lambda: not self.recorded().items() & before.items(), "runs", every=0.2)

    def lines(self, file: str) -> list[list[str]]:
        path = self.folder / file
        return [line.split() for line in path.read_text().splitlines()] if path.exists() else []

    def finish(self) -> dict[str, Tally]:
        """Stop beat, wait for the worker, and compare what it received with the schedule."""
        self.wait_for_all()
        self.wait_for_runs()
        for machine in self.machines:
            machine.process.terminate()
        assert [machine.process.wait(30) for machine in self.machines] == [0] * len(self.machines)
        assert self.candidates() == []
        wait_for(lambda: not os.listdir(self.folder / "queue"), "empty queue", timeout=120)
        last = self.recorded()

        def received() -> dict[str, Counter[int]] | None:
            found: dict[str, Counter[int]] = defaultdict(Counter)
            for name, due, _ in self.lines("received"):
                found[name][round(datetime.fromisoformat(due).timestamp() * 1000)] += 1
            return found if all(due in found[name] for name, due in last.items()) else None

        totals = {mode: [0, 0, 0] for mode in MODES}
        for name, seen in wait_for(received, "last runs", every=0.2).items():
            every = round(self.conf["beat_schedule"][name]["schedule"] * 1000)
            expected = set(range(min(seen), last[name] + 1, every))
            assert seen.keys() <= expected
            counts = len(expected), len(expected - seen.keys()), seen.total() - len(seen)
            mode = name.partition("-")[0]
            totals[mode] = [a + b for a, b in zip(totals[mode], counts, strict=True)]
        runs = {tuple(line) for line in self.lines("received")}
        assert len(runs) == len({run[:2] for run in runs}) == len({run[2] for run in runs})
        return {mode: Tally(*counts) for mode, counts in totals.items()}

    def dropped(self) -> int:
        """Check that `Once` ran each of its runs once, and return how many it dropped."""
        entries = self.conf["beat_schedule"]
        sent = [run[2] for run in self.lines("received") if entries[run[0]]["task"] == "once"]
        wait_for(lambda: {run[2] for run in self.lines("done")} == set(sent), "tasks", every=0.2)
        assert len(self.lines("done")) == len(set(sent))
        return len(sent) - len(set(sent))


@contextmanager
def running(
    folder: Path, servers: list[Member], *, machines: int, entries: int, every: float, ttl: int
) -> Iterator[Site]:
    """Both modes catch up on every run, so that only the faults can lose one."""
    schedule = {
        f"{mode}-{number}": {
            "task": "once" if mode == "least" and number == 0 else "plain",
            "schedule": every,
            "args": [f"{mode}-{number}"],
            "options": {"at_least_once": mode == "least", "catch_up": 3600},
        }
        for mode, number in product(MODES, range(entries))
    }
    with ExitStack() as stack:
        site = Site(stack, folder, servers, beat_schedule=schedule, kvorum_ttl=ttl)
        site.machines += [Machine(site, number) for number in range(machines)]
        site.wait_for_runs()  # every entry has run, so the count has a start
        yield site


@pytest.mark.slow
def test_a_frozen_leader_repeats_and_a_killed_one_loses(store: Member, tmp_path: Path) -> None:
    with running(tmp_path, [store], machines=2, entries=1, every=0.2, ttl=2) as site:
        site.fault("pause", "least")
        site.fault("kill", "most")
        found = site.finish()
        assert found["most"].doubled == found["least"].missing == 0
        assert found["most"].missing >= 1
        assert site.dropped() == found["least"].doubled >= 1


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("binary", ["kvorum", pytest.param("new_etcd", marks=pytest.mark.etcd)])
def test_ten_thousand_runs_in_each_mode(
    binary: str, members: MemberFactory, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    servers = [members(request.getfixturevalue(binary), name=name) for name in "abc"]
    # Clients must not discover a way around the isolation.
    start_cluster(servers, "--unsafe-no-fsync", "--advertise-client-urls=http://127.0.0.1:1")
    faults: Counter[str] = Counter()
    with running(tmp_path, servers, machines=3, entries=12, every=0.25, ttl=3) as site:
        end = max(site.recorded().values()) + 10_000 / 12 * 250
        for kind, mode in cycle(product(("kill", "pause", "isolate", "server"), MODES)):
            if (now := min(site.recorded().values())) > end:
                break
            site.fault(kind, mode)
            faults[f"{kind} in {mode}"] += 1
            wait_for(lambda now=now: min(site.recorded().values()) > now + 5000, "runs", every=0.5)
        found = site.finish()
        print(f"\n{dict(faults)}\n{found}\ndropped by Once: {site.dropped()}")
    assert len(faults) == 8
    assert min(tally.scheduled for tally in found.values()) >= 10_000
    assert found["most"].doubled == found["least"].missing == 0
    assert found["most"].missing >= faults["kill in most"]
    assert found["least"].doubled >= faults["kill in least"] + faults["pause in least"]
