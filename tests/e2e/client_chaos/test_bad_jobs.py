"""Jobs that crash, hang, block the event loop or are cancelled cannot stop the others.

Unlike the other chaos test, this one has real processes, which a supervisor restarts.
"""

from __future__ import annotations

import random
import subprocess
import sys
import time
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from typing import Final

import pytest

from harness.member_process import MemberFactory, MemberProcess
from kvorum import Client
from kvorum.recipes import Queue
from tests.e2e.client_chaos import job_worker
from tests.e2e.client_chaos.job_worker import BAD_KINDS

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(0)]

ROUND_SECONDS: Final = 50
RECOVERY_SECONDS: Final = 240
"""With one worker, the bad jobs take up most of the first minutes."""
FIRST_DELAYS: Final = {"queue": 1.0, "every": 0.5}


class Round:
    def __init__(self, member: MemberProcess, directory: Path, seed: int, bug: str = "") -> None:
        self._member, self._rng, self._bug = member, random.Random(seed), bug
        self._namespace, self._log = f"{seed}/", directory / f"{seed}.log"
        self._log.touch()
        self._workers = [self._start_worker() for _ in range(self._rng.choice([1, 2, 4, 8]))]
        self._deaths = 0

    def _start_worker(self) -> subprocess.Popen[bytes]:
        form = self._rng.choice(["async", "blocking"])
        arguments = self._member.endpoint, self._namespace, form, self._log, self._bug
        return subprocess.Popen([sys.executable, job_worker.__file__, *arguments])

    def _supervise(self) -> dict[str, list[float]]:
        """Replace dead workers, and return when each job has started."""
        time.sleep(0.25)
        for number, worker in enumerate(self._workers):
            if worker.poll() is not None:
                assert worker.returncode < 0, "a worker has failed by itself"
                self._workers[number], self._deaths = self._start_worker(), self._deaths + 1
        starts = defaultdict(list)
        for line in self._log.read_text().split("\n")[:-1]:
            starts[line.split()[0]].append(float(line.split()[1]))
        for source, first in FIRST_DELAYS.items():
            for name in (f"{source}:{kind}" for kind in BAD_KINDS):
                gaps = [b - a for a, b in pairwise(starts[name])]
                early = [gap for number, gap in enumerate(gaps) if gap < first * 2**number]
                assert len(early) <= 1, f"{name} is retried too soon: {gaps}"
        return starts

    def _inject_fault(self) -> None:
        fault = self._rng.choices(["restart", "pause", "kill", ""], [1, 1, 2, 150])[0]
        if fault == "restart":
            self._member.kill()
            self._member.start()
        elif fault == "pause":
            self._member.pause()
            time.sleep(self._rng.uniform(0, 3))
            self._member.resume()
        elif fault == "kill":
            self._rng.choice(self._workers).kill()

    def run(self) -> str:
        """Return a summary. Raises AssertionError if a guarantee is broken."""
        try:
            with Client(self._member.endpoint, timeout=60) as db:
                return self._run(db.namespace(self._namespace))
        finally:
            for worker in self._workers:
                worker.kill()
                worker.wait()

    def _run(self, db: Client) -> str:
        queue, good = Queue(db, "queue"), ["late"]
        queue.put_many([*BAD_KINDS, *good])
        ends_at = time.time() + ROUND_SECONDS
        while time.time() < ends_at:
            good.append(f"good-{len(good)}")
            queue.put(good[-1])
            self._supervise()
            self._inject_fault()
        while True:
            starts = self._supervise()
            left = sorted(entry.text for entry in db.range(prefix="queue/jobs"))
            assert set(left) >= set(BAD_KINDS), f"a bad job was lost: {left}"
            bad = {
                f"{s}:{kind}": len(starts[f"{s}:{kind}"])
                for s in FIRST_DELAYS
                for kind in BAD_KINDS
            }
            # A late job is only finished if no other worker takes it over first.
            is_done = set(left) <= {*BAD_KINDS, "late"} and min(bad.values()) >= 2
            if is_done and max(starts["every:good"], default=0) > ends_at:
                break
            assert time.time() < ends_at + RECOVERY_SECONDS, f"no progress: {left}, {bad}"
        starts = self._supervise()
        assert all(starts[f"queue:{name}"] for name in good), "a good job was lost"
        return (
            f"{len(self._workers)} workers, {self._deaths} deaths, {len(good)} good jobs,"
            f" {len(starts['every:good'])} good runs, up to {max(bad.values())} attempts"
        )


@pytest.mark.parametrize("server", ["kvorum", "etcd37_binary"])
def test_bad_jobs_become_rare(
    request: pytest.FixtureRequest, members: MemberFactory, server: str, tmp_path: Path, seed: int
) -> None:
    """Run rounds with consecutive seeds for ``--fault-seconds``."""
    member = members(request.getfixturevalue(server)).start()
    ends_at = time.monotonic() + request.config.getoption("fault_seconds")
    while True:
        print(f"--seed {seed}:", Round(member, tmp_path, seed).run(), flush=True)
        if time.monotonic() > ends_at:
            return
        seed += 1


@pytest.mark.parametrize(
    ("bug", "source"), [("interruptions are free", "queue"), ("attempts are not stored", "every")]
)
def test_planted_bug_is_found(
    members: MemberFactory, kvorum: Path, tmp_path: Path, bug: str, source: str
) -> None:
    with pytest.raises(AssertionError, match=f"{source}:.* is retried too soon"):
        Round(members(kvorum).start(), tmp_path, 5, bug).run()
