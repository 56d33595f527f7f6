"""Runs one case. The runner corrupts a member, plays the roles of process supervisor and human
operator, and then checks the cluster."""

from __future__ import annotations

import random
import re
import shlex
import shutil
import tempfile
import time
import traceback
from contextlib import closing, suppress
from enum import StrEnum
from pathlib import Path

import pytest

from harness.grpc_client import (
    MEMBER_ADD,
    MEMBER_LIST,
    MEMBER_REMOVE,
    MOVE_LEADER,
    RANGE,
    STATUS,
    RpcFailedError,
)
from harness.operator_advice import REPLACEMENT_PATTERN, run_suggested_command
from harness.polling import WaitTimeoutError, wait_for
from harness.porcupine import require_porcupine
from harness.process_cluster import format_initial_cluster
from harness.wal_corruption import copy_sparse_directory
from kvorum._member.backend.integrity_check import CRASH_EXIT_CODES
from tests.e2e.corruption.matrix import file_corruption
from tests.e2e.corruption.matrix.authenticated_member import AuthenticatedMember
from tests.e2e.corruption.matrix.cluster_builder import MatrixCluster
from tests.e2e.corruption.matrix.pairwise_cases import CorruptionCase

RECOVERY_TIMEOUT_SECONDS = 150.0
"""The time limit for recovery. It allows a repair to time out twice, after waiting 20 seconds for
the other members each time, before the simulated operator steps in."""
MAX_EXITS = 6
FAILED_OUTCOME = "FAILED"
_REPAIR_MESSAGE = re.compile("damaged|index will be rebuilt|index does not match")


class RecoveryOutcome(StrEnum):
    """The ways in which the member can recover in a passing test case. If several outcomes apply,
    the last one in this list is reported."""

    HARMLESS = "served; only unused data was corrupted"
    REPAIRED = "repaired itself"
    WAITED = "refused until the other members were started"
    REPLACED = "refused; `member remove` and `member add` worked"
    FORCED = "refused; `--force-new-cluster` on the intact member worked"
    RESTORED = "refused; restoring its own database worked"
    SALVAGED = "refused; `salvage` worked"
    REWRITTEN = "refused to read some records; writing and compacting worked"
    FROM_BACKUP = "refused; restoring a backup worked"
    UNDETECTABLE = "a single member was rolled back, and served its earlier state"


def run_case(
    case: CorruptionCase, seed: int, directory: Path, etcd: Path | None
) -> RecoveryOutcome:
    """Run a case in ``directory``, and leave the logs there. Raises AssertionError if a check
    fails, or `RpcFailedError` if a request fails unexpectedly."""
    require_porcupine()
    rng = random.Random(f"{seed} {case}")
    snapshots = case.target == "snap" or rng.random() < 0.5
    with closing(MatrixCluster(case, directory, etcd, snapshots=snapshots)) as cluster:
        cluster.build()
        return _CaseRunner(cluster, rng).execute()


def run_and_report_case(case: CorruptionCase, seed: int, etcd: Path) -> tuple[str, str]:
    """Run a case, and return its outcome and a summary line. Keep the files if the case fails."""
    directory, started_at = Path(tempfile.mkdtemp(prefix="kvorum-matrix-")), time.monotonic()
    try:
        outcome = run_case(case, seed, directory, etcd)
    except (Exception, pytest.fail.Exception):
        return (
            FAILED_OUTCOME,
            f"{case}: {FAILED_OUTCOME}, see {directory}\n{traceback.format_exc(limit=-4)}",
        )
    shutil.rmtree(directory)
    return outcome, f"{case}: {outcome} ({time.monotonic() - started_at:.0f} s)"


class _CaseRunner:
    def __init__(self, cluster: MatrixCluster, rng: random.Random) -> None:
        self.cluster, self.case, self.rng = cluster, cluster.case, rng
        self.victim, self.workload = cluster.victim, cluster.workload
        self.nodes = list(cluster.nodes)
        self.corrupt_nodes = [
            self.victim,
            *cluster.other_nodes[-1:] * (self.case.others == "damaged"),
        ]
        self.stopped_nodes = cluster.other_nodes[-1:] * (self.case.others == "one-down")
        self.backup = cluster.directory / "backup.db"
        self.outcomes = {RecoveryOutcome.HARMLESS}
        self.exit_count = 0

    def execute(self) -> RecoveryOutcome:
        roles = self._get_learner_flags()
        self._save_older_data_dirs()
        if self.case.role == "single" and self.case.corruption == "older-directory":
            return self._roll_back_single_member()
        self._assign_role_and_write()
        self.workload.start_history(self.cluster.get_running_voter())
        with self.workload.run_in_background(lambda: self.nodes, self.victim):
            self._corrupt_and_restart()
            self._interrupt_repair()
            self._supervise_until_recovered()
        assert self._get_learner_flags() == roles
        self._check_final_state()
        self.workload.history.check(self.nodes)
        if _REPAIR_MESSAGE.search(self.victim.read_server_log()):
            self.outcomes.add(RecoveryOutcome.REPAIRED)
        return max(self.outcomes, key=list(RecoveryOutcome).index)

    def _get_learner_flags(self) -> dict[str, bool]:
        members = (
            self.cluster.get_running_voter().call_with_retry(MEMBER_LIST, linearizable=True).members
        )
        assert len(members) == len(self.nodes)
        return {member.peerURLs[0]: member.isLearner for member in members}

    # Setup

    def _save_older_data_dirs(self) -> None:
        """Save copies of the data directories so that they can be rolled back later. The copies are
        made at a point when every table has rows."""
        self.workload.force_index_and_snapshot_files(self.cluster.get_running_voter())
        self.workload.set_alarm(self.cluster.get_running_voter(), is_on=True)
        for node in self.corrupt_nodes:
            self.cluster.wait_until_caught_up(node)
            node.stop()
            copy_sparse_directory(node.data_dir, node.directory / "older")
            node.launch()
            self.cluster.wait_until_caught_up(node)
        self.workload.set_alarm(self.cluster.get_running_voter(), is_on=False)

    def _assign_role_and_write(self) -> None:
        """Put the victim in the role that the case specifies, and then write more data. Any member
        that the case requires to be down is stopped first, so it misses these writes."""
        cluster = self.cluster
        for node in self.stopped_nodes:
            node.stop()
        if self.case.role in ("leader", "follower"):
            self._make_leader(self.victim if self.case.role == "leader" else cluster.other_nodes[0])
        self.workload.modify_all_tables(cluster.get_running_voter())
        for node in self.corrupt_nodes:
            cluster.wait_until_caught_up(node)
        if self.case.role == "single":
            cluster.save_snapshot(self.victim, self.backup)

    def _make_leader(self, transferee: AuthenticatedMember) -> None:
        target = self.cluster.get_member_list_entry(transferee).ID

        def try_move_leader() -> bool:
            for node in self.nodes:
                with suppress(RpcFailedError):
                    node.call(MOVE_LEADER, targetID=target)
            return bool(transferee.call_with_retry(STATUS).leader == target)

        wait_for(try_move_leader, f"the leadership of {transferee.name}", interval=0.2)

    def _roll_back_single_member(self) -> RecoveryOutcome:
        """Roll back the only member of a cluster. The member cannot detect the rollback, so check
        that it serves its old state."""
        victim = self.victim
        earlier = victim.call_with_retry(RANGE, key=b"k", range_end=b"o").kvs
        self.workload.modify_all_tables(victim)
        victim.kill()
        copy_sparse_directory(victim.directory / "older", victim.data_dir)
        victim.launch()
        self._interrupt_repair()
        assert victim.call_with_retry(RANGE, key=b"k", range_end=b"o").kvs == earlier
        return RecoveryOutcome.UNDETECTABLE

    # Corruption

    def _corrupt_and_restart(self) -> None:
        time.sleep(self.rng.uniform(0.3, 0.8))  # wait until writes are in flight
        for node in self.corrupt_nodes:
            # If the cluster has only one member, stop it cleanly. After a crash, the latest writes
            # could be missing from both its WAL and its database, and it would have no way to
            # detect that.
            node.stop() if self.case.role == "single" else node.kill()
        for node in self.corrupt_nodes:
            older = node.directory / "older"
            file_corruption.apply_corruption(
                self.case.corruption, self.case.target, node.data_dir, older, self.rng
            )
        if self.case.others == "frozen":
            for node in self.cluster.other_nodes:
                node.pause()
        for node in self.corrupt_nodes:
            node.launch()
        if self.case.others == "frozen":
            time.sleep(self.rng.uniform(2, 8))
            for node in self.cluster.other_nodes:
                node.resume()

    def _interrupt_repair(self) -> None:
        """Kill and restart the victim or another member shortly after the repair begins."""
        if self.case.killed == "nobody":
            return
        read_log = self.victim.read_server_log
        with suppress(WaitTimeoutError):
            wait_for(
                lambda: _REPAIR_MESSAGE.search(read_log()), "a repair", timeout=2, interval=0.01
            )
        time.sleep(self.rng.uniform(0, self.rng.choice([0.02, 0.2, 2.0])))
        node = self.victim if self.case.killed == "victim" else self.cluster.other_nodes[0]
        node.kill()
        node.launch()

    # Simulated supervisor and operator

    def _supervise_until_recovered(self) -> None:
        def is_recovered() -> bool:
            for node in self.nodes:
                if not node.running and node not in self.stopped_nodes:
                    self._handle_exit(node)
            return all(map(self.cluster.is_caught_up, self.corrupt_nodes))

        wait_for(is_recovered, "repair", timeout=RECOVERY_TIMEOUT_SECONDS, interval=0.3)
        self._start_stopped_members()
        # Some corruption is only detected when the data is read or written.
        for node in self.corrupt_nodes:
            node.read_all_records()
        time.sleep(1.0)
        self.corrupt_nodes = self.nodes
        wait_for(is_recovered, "healthy cluster", timeout=RECOVERY_TIMEOUT_SECONDS, interval=0.3)

    def _start_stopped_members(self) -> None:
        while self.stopped_nodes:
            self.stopped_nodes.pop().launch()

    def _handle_exit(self, node: AuthenticatedMember) -> None:
        self.exit_count += 1
        assert self.exit_count <= MAX_EXITS, f"{node.name} keeps exiting"
        if node.exit_code not in CRASH_EXIT_CODES:
            self._follow_recovery_advice(node, " ".join(node.read_output().split()))
        node.launch()

    def _follow_recovery_advice(self, node: AuthenticatedMember, output: str) -> None:
        if "If other members are down, start them" in output and self.stopped_nodes:
            self.outcomes.add(RecoveryOutcome.WAITED)
            self._start_stopped_members()
            return
        if "remove them first" in output:
            return  # the other corrupt member is a voter, and has to be replaced before this one
        if survivor := re.search(r"restart (\w+) once with --force-new-cluster", output):
            self._force_new_cluster(next(peer for peer in self.nodes if peer.name == survivor[1]))
        elif "To replace this member" in output:
            self.outcomes.add(RecoveryOutcome.REPLACED)
            self._replace(node, output.partition("To replace this member")[2])
            for other in self.corrupt_nodes:
                if other is not node and not self.cluster.is_caught_up(other):
                    other.kill()
                    other.launch()  # its advice has to include the new member
        elif "If other members are down, start them" in output and self.case.role != "single":
            # They have exited, too, or are being restarted. `MAX_EXITS` limits the attempts.
            self.outcomes.add(RecoveryOutcome.WAITED)
        else:
            assert self.case.role == "single", (
                f"{node.name} suggests abandoning its peers: {output}"
            )
            self._recover_with_loss(output)

    def _replace(self, node: AuthenticatedMember, advice: str) -> None:
        cluster = self.cluster
        run_suggested_command(advice, cluster.get_admin_env())
        if steps := REPLACEMENT_PATTERN.search(advice):
            node.add_flags(shlex.split(steps[2]))
            return
        # Only this member runs `kvorum up`, so nobody can issue the token that it asks for.
        voter, old = cluster.get_running_voter(), cluster.get_member_list_entry(node)
        if old.ID:
            voter.call_with_retry(MEMBER_REMOVE, "not found", ID=old.ID)
        # Listed first, because a second voter leaves the cluster without a quorum until it starts.
        listed = format_initial_cluster(
            n for n in self.nodes if n is node or cluster.get_member_list_entry(n).ID
        )
        fields = {"peerURLs": [node.peer_url], "isLearner": old.isLearner}
        voter.call_with_retry(MEMBER_ADD, "already exists", **fields)
        node.add_flags([f"--initial-cluster={listed}", "--initial-cluster-state=existing"])
        node.data_dir.mkdir()

    def _force_new_cluster(self, survivor: AuthenticatedMember) -> None:
        if RecoveryOutcome.FORCED in self.outcomes:
            return
        self.outcomes.add(RecoveryOutcome.FORCED)
        self.workload.history.stop()
        self.workload.allow_loss_of_prefix(prefix=b"new-")
        self.cluster.force_new_cluster(survivor)
        # Forcing a new cluster also removed the healthy members. The advice in the error message
        # does not cover them, so add them back here.
        for node in self.nodes:
            if node is not survivor and node not in self.corrupt_nodes:
                node.kill()
                shutil.rmtree(node.data_dir)
                self.cluster.add_member(node)

    def _recover_with_loss(self, output: str) -> None:
        commands = re.findall(r"`((?:kvorum|mv )[^`]+)`", output)
        assert commands, f"the member has exited without advice: {output[-900:]}"
        # The backup is newer than a database that was rolled back.
        command = commands[-1 if "The database is an earlier version" in output else 0]
        if "salvage" in command:
            self.outcomes.add(RecoveryOutcome.SALVAGED)
            self.workload.history.stop()
        elif "BACKUP" in command:
            self.outcomes.add(RecoveryOutcome.FROM_BACKUP)
            self.workload.history.stop()
            self.workload.allow_loss_of_prefix(prefix=b"new-")
        else:
            self.outcomes.add(RecoveryOutcome.RESTORED)
        result = run_suggested_command(f"`{command.replace('BACKUP', str(self.backup))}`")
        if dropped := re.search(r"Dropped the damaged writes .*: (.*)\.", result):
            self.workload.allow_loss_of_revisions(set(map(int, dropped[1].split(", "))))

    # Final checks

    def _check_final_state(self) -> None:
        assert not self.workload.stale_reads, self.workload.stale_reads
        if self.case.role == "single" and self.workload.rewrite_corrupt_keys(self.victim):
            self.outcomes.add(RecoveryOutcome.REWRITTEN)
        if self.case.role == "learner":
            self.cluster.promote_learner(self.victim)  # learners reject most requests

        def are_members_equal() -> bool:
            # The states can differ briefly, because a write that timed out may still be committed
            # while we are querying the members.
            states = [self.workload.check_member_data(node) for node in self.nodes]
            return all(state == states[0] for state in states)

        assert are_members_equal() or are_members_equal(), "the members differ"
