"""Tests with real Celery beat processes, a worker and a broker.

Faults are injected after the leader has recorded a run, but before it sends the task to the broker.
"""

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

from harness.flaky_proxy import FlakyProxy
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import start_cluster
from kvorum import Client

DELIVERY_MODES: Final = ("most", "least")


class ScheduledRunCounts(NamedTuple):
    scheduled: int
    missing: int
    duplicated: int


class BeatProcess:
    """A beat process, with its own network path to each server."""

    def __init__(self, deployment: CeleryDeployment, number: int) -> None:
        self.deployment = deployment
        self.proxies = [
            deployment.stack.enter_context(FlakyProxy(m.client_port, 0)) for m in deployment.servers
        ]
        self.log = deployment.directory / f"beat-{number}.log"
        self.start()

    def start(self) -> None:
        self.log.write_text("")
        ports = [proxy.port for proxy in self.proxies]
        self.process = self.deployment.spawn_celery(
            ports, "beat", "-S", "kvorum", "-linfo", f"-f{self.log}"
        )

    def count_log_messages(self, text: str) -> int:
        assert self.process.poll() is None, self.log.read_text()
        return self.log.read_text().count(f"beat: {text}")

    def set_isolated(self, is_down: bool) -> None:
        for proxy in self.proxies:
            proxy.is_down = is_down


class CeleryDeployment:
    """Several beat processes and one worker."""

    def __init__(
        self, stack: ExitStack, directory: Path, servers: list[MemberProcess], **conf: Any
    ) -> None:
        self.stack, self.directory, self.servers, self.conf = stack, directory, servers, conf
        self.prefix = f"{uuid4()}/"
        (directory / "queue").mkdir()
        client = stack.enter_context(Client([server.endpoint for server in servers], timeout=30))
        self.db = client.namespace(f"{self.prefix}celery/beat/")
        self.spawn_celery([server.client_port for server in servers], "worker", "--pool=solo")
        self.beats: list[BeatProcess] = []

    def spawn_celery(self, ports: list[int], *arguments: str) -> subprocess.Popen[bytes]:
        url = f"etcd://{','.join(f'127.0.0.1:{port}' for port in ports)}/{self.prefix}"
        settings = json.dumps(self.conf | {"kvorum_url": url})
        with (self.directory / "output").open("a") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", "celery", "-q", "-A", "celery_app", *arguments],
                cwd=self.directory,
                env=os.environ | {"PYTHONPATH": str(Path(__file__).parent), "SETTINGS": settings},
                stdout=output,
                stderr=output,
            )
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def list_candidates(self) -> list[str]:
        """Return the election keys of the leader and the standbys, in order."""
        entries = sorted(self.db.range(prefix="leaders/"), key=lambda entry: entry.create_revision)
        return [entry.key for entry in entries]

    def wait_for_candidates(self) -> None:
        wait_for(lambda: len(self.list_candidates()) == len(self.beats), "standbys", interval=0.1)

    def freeze_leader(self, mode: str) -> BeatProcess:
        """Suspend the leader after it records a run and before it sends the task. Return the
        leader."""
        (self.directory / f"trap-{mode}").touch()
        trapped = wait_for(lambda: next(self.directory.glob("trapped-*"), None), "trapped leader")
        trapped.unlink()
        (beat,) = (m for m in self.beats if trapped.name == f"trapped-{m.process.pid}")
        os.waitid(os.P_PID, beat.process.pid, os.WSTOPPED)
        return beat

    def inject_fault(self, kind: str, mode: str) -> None:
        """Inject a fault after the leader records a run but before it sends the task. Then wait for
        the deployment to recover."""
        self.wait_for_candidates()
        beat = self.freeze_leader(mode)
        leader, standbys = self.list_candidates()[0], beat.count_log_messages("Standing by")
        if kind == "server":
            server = next(s for s in self.servers if b"is_leader 1" in s.http_get("/metrics")[1])
            server.kill()
            beat.process.send_signal(signal.SIGCONT)
            server.start()
            return
        if kind == "kill":
            beat.process.kill()
        elif kind == "isolate":
            beat.set_isolated(True)
            beat.process.send_signal(signal.SIGCONT)
        wait_for(lambda: leader not in self.list_candidates(), "takeover", interval=0.1)
        if kind == "kill":
            beat.start()
            return
        self.wait_for_runs()
        beat.set_isolated(False)
        beat.process.send_signal(signal.SIGCONT)
        wait_for(
            lambda: beat.count_log_messages("Standing by") > standbys, "former leader", interval=0.1
        )

    def get_last_due_times(self) -> dict[str, int]:
        """Return the due time of each entry's last run, in milliseconds."""
        return {entry.key: entry.json()["due"] for entry in self.db.namespace("runs/").range()}

    def wait_for_runs(self) -> None:
        """Wait until every entry has run again. On a busy machine, the leader may be behind
        schedule."""
        wait_for(
            lambda: len(self.get_last_due_times()) == len(self.conf["beat_schedule"]), "records"
        )
        before = self.get_last_due_times()
        wait_for(
            lambda: not self.get_last_due_times().items() & before.items(), "runs", interval=0.2
        )

    def read_log_rows(self, file: str) -> list[list[str]]:
        path = self.directory / file
        return [line.split() for line in path.read_text().splitlines()] if path.exists() else []

    def stop_and_count_runs(self) -> dict[str, ScheduledRunCounts]:
        """Stop the beat processes and wait for the worker to finish. Then check the tasks that the
        worker received against the schedule."""
        self.wait_for_candidates()
        self.wait_for_runs()
        for beat in self.beats:
            beat.process.terminate()
        assert [beat.process.wait(30) for beat in self.beats] == [0] * len(self.beats)
        assert self.list_candidates() == []
        wait_for(lambda: not os.listdir(self.directory / "queue"), "empty queue", timeout=120)
        last = self.get_last_due_times()

        def count_received_runs() -> dict[str, Counter[int]] | None:
            counts: dict[str, Counter[int]] = defaultdict(Counter)
            for name, due, _ in self.read_log_rows("received"):
                counts[name][round(datetime.fromisoformat(due).timestamp() * 1000)] += 1
            return counts if all(due in counts[name] for name, due in last.items()) else None

        totals = {mode: [0, 0, 0] for mode in DELIVERY_MODES}
        for name, seen in wait_for(count_received_runs, "last runs", interval=0.2).items():
            interval = round(self.conf["beat_schedule"][name]["schedule"] * 1000)
            expected = set(range(min(seen), last[name] + 1, interval))
            assert seen.keys() <= expected
            counts = len(expected), len(expected - seen.keys()), seen.total() - len(seen)
            mode = name.partition("-")[0]
            totals[mode] = [a + b for a, b in zip(totals[mode], counts, strict=True)]
        runs = {tuple(line) for line in self.read_log_rows("received")}
        assert len(runs) == len({run[:2] for run in runs}) == len({run[2] for run in runs})
        return {mode: ScheduledRunCounts(*counts) for mode, counts in totals.items()}

    def count_dropped_duplicates(self) -> int:
        """Check that `Once` executed each run exactly once, and return how many duplicates it
        dropped."""
        entries = self.conf["beat_schedule"]
        sent = [
            run[2] for run in self.read_log_rows("received") if entries[run[0]]["task"] == "once"
        ]
        wait_for(
            lambda: {run[2] for run in self.read_log_rows("done")} == set(sent),
            "tasks",
            interval=0.2,
        )
        assert len(self.read_log_rows("done")) == len(set(sent))
        return len(sent) - len(set(sent))


@contextmanager
def run_deployment(
    directory: Path,
    servers: list[MemberProcess],
    *,
    beats: int,
    entries: int,
    interval: float,
    ttl: int,
) -> Iterator[CeleryDeployment]:
    """Start a deployment.

    Overdue runs are still sent in both delivery modes, so a missing run can only be caused by an
    injected fault.
    """
    schedule = {
        f"{mode}-{number}": {
            "task": "once" if mode == "least" and number == 0 else "plain",
            "schedule": interval,
            "args": [f"{mode}-{number}"],
            "options": {"at_least_once": mode == "least", "catch_up": 3600},
        }
        for mode, number in product(DELIVERY_MODES, range(entries))
    }
    with ExitStack() as stack:
        deployment = CeleryDeployment(
            stack, directory, servers, beat_schedule=schedule, kvorum_ttl=ttl
        )
        deployment.beats += [BeatProcess(deployment, number) for number in range(beats)]
        deployment.wait_for_runs()  # runs are counted from each entry's first run onward
        yield deployment


@pytest.mark.slow
def test_frozen_leader_duplicates_run_and_killed_leader_loses_run(
    store: MemberProcess, tmp_path: Path
) -> None:
    with run_deployment(tmp_path, [store], beats=2, entries=1, interval=0.2, ttl=2) as deployment:
        deployment.inject_fault("pause", "least")
        deployment.inject_fault("kill", "most")
        results = deployment.stop_and_count_runs()
        assert results["most"].duplicated == results["least"].missing == 0
        assert results["most"].missing >= 1
        assert deployment.count_dropped_duplicates() == results["least"].duplicated >= 1


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "binary", ["kvorum", pytest.param("etcd37_binary", marks=pytest.mark.etcd)]
)
def test_run_guarantees_hold_under_faults(
    binary: str, members: MemberFactory, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    servers = [members(request.getfixturevalue(binary), name=name) for name in "abc"]
    # Advertise an unreachable address, so that an isolated client cannot use endpoint discovery to
    # bypass its proxies.
    start_cluster(servers, "--unsafe-no-fsync", "--advertise-client-urls=http://127.0.0.1:1")
    faults: Counter[str] = Counter()
    with run_deployment(tmp_path, servers, beats=3, entries=12, interval=0.25, ttl=3) as deployment:
        end = max(deployment.get_last_due_times().values()) + 10_000 / 12 * 250
        for kind, mode in cycle(product(("kill", "pause", "isolate", "server"), DELIVERY_MODES)):
            if (now := min(deployment.get_last_due_times().values())) > end:
                break
            deployment.inject_fault(kind, mode)
            faults[f"{kind} in {mode}"] += 1
            wait_for(
                lambda now=now: min(deployment.get_last_due_times().values()) > now + 5000,
                "runs",
                interval=0.5,
            )
        results = deployment.stop_and_count_runs()
        print(
            f"\n{dict(faults)}\n{results}\ndropped by Once: {deployment.count_dropped_duplicates()}"
        )
    assert len(faults) == 8
    assert min(counts.scheduled for counts in results.values()) >= 10_000
    assert results["most"].duplicated == results["least"].missing == 0
    assert results["most"].missing >= faults["kill in most"]
    assert results["least"].duplicated >= faults["kill in least"] + faults["pause in least"]
