"""One run: damage a member, act as its supervisor and operator, and check the cluster."""

from __future__ import annotations

import os
import random
import re
import shutil
import subprocess
import tempfile
import time
import traceback
from contextlib import closing, suppress
from enum import StrEnum
from functools import partial
from pathlib import Path

import pytest

from kvorum.member.backend.check import CRASH_CODES
from tests.e2e.corruption.matrix import damage
from tests.e2e.corruption.matrix.node import Node
from tests.e2e.corruption.matrix.origins import Cluster
from tests.e2e.corruption.matrix.plan import Run
from tests.harness.member import OURS
from tests.harness.rpc import MEMBER_LIST, MOVE_LEADER, RANGE, STATUS, RpcFailed
from tests.harness.wait import WaitTimeout, wait_for
from tests.harness.wal_damage import copy_folder

SETTLE_SECONDS = 150.0
"""A repair may wait twice for other members, 20 seconds each, before the operator acts."""
MAX_EXITS = 6
FAILED = "FAILED"
_REPAIR_MESSAGE = re.compile("damaged|index will be rebuilt|index does not match")


class Outcome(StrEnum):
    """How a run that passes ends. If several apply, the last one counts."""

    HARMLESS = "served; the damage was in nothing that the member needed"
    REPAIRED = "repaired itself"
    WAITED = "refused until the other members were started"
    REPLACED = "refused; `member remove` and `member add` worked"
    FORCED = "refused; `--force-new-cluster` on the intact member worked"
    RESTORED = "refused; restoring its own database worked"
    SALVAGED = "refused; `salvage` worked"
    REWRITTEN = "refused to read some records; writing and compacting worked"
    FROM_BACKUP = "refused; restoring a backup worked"
    UNDETECTABLE = "a single member was rolled back, and served its earlier state"


def perform(run: Run, seed: int, folder: Path, etcd: Path | None) -> Outcome:
    """Do a run in ``folder``, where the logs remain. Raises AssertionError, RpcFailed."""
    rng = random.Random(f"{seed} {run}")
    snapshots = run.target == "snap" or rng.random() < 0.5
    with closing(Cluster(run, folder, etcd, snapshots=snapshots)) as cluster:
        cluster.build()
        return _Trial(cluster, rng).perform()


def attempt(run: Run, seed: int, etcd: Path) -> tuple[str, str]:
    """Return the outcome and a line about it. The files of a run that fails are kept."""
    folder, started = Path(tempfile.mkdtemp(prefix="kvorum-matrix-")), time.monotonic()
    try:
        outcome = perform(run, seed, folder, etcd)
    except (Exception, pytest.fail.Exception):
        return FAILED, f"{run}: {FAILED}, see {folder}\n{traceback.format_exc(limit=-4)}"
    shutil.rmtree(folder)
    return outcome, f"{run}: {outcome} ({time.monotonic() - started:.0f} s)"


class _Trial:
    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self.cluster, self.run, self.rng = cluster, cluster.run, rng
        self.victim, self.workload = cluster.victim, cluster.workload
        self.nodes = list(cluster.nodes)
        self.damaged = [self.victim, *cluster.others[-1:] * (self.run.others == "damaged")]
        self.down = cluster.others[-1:] * (self.run.others == "one-down")
        self.backup = cluster.folder / "backup.db"
        self.outcomes = {Outcome.HARMLESS}
        self.exits = 0

    def perform(self) -> Outcome:
        roles = self._roles()
        self._copy_directories()
        if self.run.role == "single" and self.run.damage == "older-directory":
            return self._roll_back_single_member()
        self._prepare()
        with self.workload.in_background(lambda: self.nodes, self.victim):
            self._damage()
            self._interrupt()
            self._settle()
        assert self._roles() == roles
        self._check()
        if _REPAIR_MESSAGE.search(self.victim.server_log()):
            self.outcomes.add(Outcome.REPAIRED)
        return max(self.outcomes, key=list(Outcome).index)

    def _roles(self) -> dict[str, bool]:
        members = self.cluster.voter().retry(MEMBER_LIST, linearizable=True).members
        assert len(members) == len(self.nodes)
        return {one.peerURLs[0]: one.isLearner for one in members}

    # Before the damage

    def _copy_directories(self) -> None:
        """Keep an older version of each file, in which every table has rows."""
        self.workload.create_files(self.cluster.voter())
        self.workload.set_alarm(self.cluster.voter(), is_on=True)
        for node in self.damaged:
            self.cluster.wait_until_current(node)
            node.stop()
            copy_folder(node.data_dir, node.folder / "older")
            node.launch()
            self.cluster.wait_until_current(node)
        self.workload.set_alarm(self.cluster.voter(), is_on=False)

    def _prepare(self) -> None:
        """Assign the role, and write what the member that is down will lack."""
        cluster = self.cluster
        for node in self.down:
            node.stop()
        if self.run.role in ("leader", "follower"):
            self._make_leader(self.victim if self.run.role == "leader" else cluster.others[0])
        self.workload.write_second_part(cluster.voter())
        for node in self.damaged:
            cluster.wait_until_current(node)
        if self.run.role == "single":
            cluster.save_snapshot(self.victim, self.backup)

    def _make_leader(self, wanted: Node) -> None:
        target = self.cluster.listed(wanted).ID

        def move() -> bool:
            for node in self.nodes:
                with suppress(RpcFailed):
                    node.call(MOVE_LEADER, targetID=target)
            return bool(wanted.retry(STATUS).leader == target)

        wait_for(move, f"the leadership of {wanted.name}", every=0.2)

    def _roll_back_single_member(self) -> Outcome:
        """Nothing can show this damage, so only check that the member is as it was."""
        victim = self.victim
        earlier = victim.retry(RANGE, key=b"k", range_end=b"o").kvs
        self.workload.write_second_part(victim)
        victim.kill()
        copy_folder(victim.folder / "older", victim.data_dir)
        victim.launch()
        self._interrupt()
        assert victim.retry(RANGE, key=b"k", range_end=b"o").kvs == earlier
        return Outcome.UNDETECTABLE

    # The damage

    def _damage(self) -> None:
        time.sleep(self.rng.uniform(0.3, 0.8))  # so that writes are in flight
        for node in self.damaged:
            # If a single member's log and database both lose their ends, nothing can show it.
            node.stop() if self.run.role == "single" else node.kill()
        for node in self.damaged:
            older = node.folder / "older"
            damage.apply(self.run.damage, self.run.target, node.data_dir, older, self.rng)
        if self.run.others == "frozen":
            for node in self.cluster.others:
                node.pause()
        for node in self.damaged:
            node.launch()
        if self.run.others == "frozen":
            time.sleep(self.rng.uniform(2, 8))
            for node in self.cluster.others:
                node.resume()

    def _interrupt(self) -> None:
        """Kill one side shortly after the repair has begun, and start it again."""
        if self.run.killed == "nobody":
            return
        log = self.victim.server_log
        with suppress(WaitTimeout):
            wait_for(lambda: _REPAIR_MESSAGE.search(log()), "a repair", timeout=2, every=0.01)
        time.sleep(self.rng.uniform(0, self.rng.choice([0.02, 0.2, 2.0])))
        node = self.victim if self.run.killed == "victim" else self.cluster.others[0]
        node.kill()
        node.launch()

    # The supervisor and the operator

    def _settle(self) -> None:
        def is_settled() -> bool:
            for node in self.nodes:
                if not node.running and node not in self.down:
                    self._handle_exit(node)
            return all(map(self.cluster.is_current, self.damaged))

        wait_for(is_settled, "repair", timeout=SETTLE_SECONDS, every=0.3)
        self._start_members_that_are_down()
        # Some damage is only found by the writes and reads.
        for node in self.damaged:
            node.read_all_records()
        time.sleep(1.0)
        self.damaged = self.nodes
        wait_for(is_settled, "healthy cluster", timeout=SETTLE_SECONDS, every=0.3)

    def _start_members_that_are_down(self) -> None:
        while self.down:
            self.down.pop().launch()

    def _handle_exit(self, node: Node) -> None:
        self.exits += 1
        assert self.exits <= MAX_EXITS, f"{node.name} keeps exiting"
        if node.exit_code not in CRASH_CODES:
            self._follow_advice(node, " ".join(node.output().split()))
        node.launch()

    def _follow_advice(self, node: Node, output: str) -> None:
        commands = re.findall(r"`((?:kvorum|mv )[^`]+)`", output)
        assert commands, f"{node.name} exited with {node.exit_code} and no advice: {output[-900:]}"
        command = commands[0]
        if "If other members are down, start them" in output and self.down:
            self.outcomes.add(Outcome.WAITED)
            self._start_members_that_are_down()
            return
        if survivor := re.search(r"restart (\w+) once with --force-new-cluster", output):
            self._force_new_cluster(next(one for one in self.nodes if one.name == survivor[1]))
        elif "kvorumctl" in command:
            self.outcomes.add(Outcome.REPLACED)
        else:
            assert self.run.role == "single", f"{node.name} suggests giving up the others: {output}"
            command = self._accept_loss(command)
        for step in command.split(" && "):
            wait_for(partial(self._run_command, step), f"the success of {step}", every=1.0)

    def _run_command(self, command: str) -> bool:
        environment = os.environ | self.cluster.environment()
        environment["PATH"] = f"{OURS.parent}{os.pathsep}{os.defpath}"
        done = subprocess.run(
            command, shell=True, env=environment, capture_output=True, text=True, check=False
        )
        # Like etcd, a member refuses membership changes for five seconds after a start.
        is_too_early = "unhealthy cluster" in done.stderr or "not enough started" in done.stderr
        assert done.returncode == 0 or is_too_early, f"{command} failed: {done.stderr}"
        if dropped := re.search(r"Dropped the damaged writes .*: (.*)\.", done.stdout):
            self.workload.allow_loss_of({int(revision) for revision in dropped[1].split(", ")})
        return not is_too_early

    def _force_new_cluster(self, survivor: Node) -> None:
        if Outcome.FORCED in self.outcomes:
            return
        self.outcomes.add(Outcome.FORCED)
        self.workload.allow_loss(prefix=b"new-")
        self.cluster.force_new_cluster(survivor)
        # The advice does not cover intact members that the cluster no longer lists.
        for node in self.nodes:
            if node is not survivor and node not in self.damaged:
                node.kill()
                shutil.rmtree(node.data_dir)
                self.cluster.add(node)

    def _accept_loss(self, command: str) -> str:
        if "salvage" in command:
            self.outcomes.add(Outcome.SALVAGED)
        elif "BACKUP" in command:
            self.outcomes.add(Outcome.FROM_BACKUP)
            self.workload.allow_loss(prefix=b"new-")
        else:
            self.outcomes.add(Outcome.RESTORED)
        return command.replace("BACKUP", str(self.backup))

    # The result

    def _check(self) -> None:
        assert not self.workload.stale_reads, self.workload.stale_reads
        if self.run.role == "single" and self.workload.rewrite_damaged_keys(self.victim):
            self.outcomes.add(Outcome.REWRITTEN)
        if self.run.role == "learner":
            self.cluster.promote(self.victim)  # so that it handles all requests

        def are_equal() -> bool:
            # A write that had timed out may be committed between two members' responses.
            states = [self.workload.check(node) for node in self.nodes]
            return all(state == states[0] for state in states)

        assert are_equal() or are_equal(), "the members differ"
