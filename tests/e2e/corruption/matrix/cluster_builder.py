"""Builds the cluster for a test case. The member that will be corrupted is called the victim. The
case specifies how the victim's data directory is created, for example by restoring a backup."""

from __future__ import annotations

import shutil
import time
from contextlib import suppress
from pathlib import Path

from harness.forkserver import ProcessResult, run_cli_tool
from harness.grpc_client import (
    MEMBER_ADD,
    MEMBER_LIST,
    MEMBER_PROMOTE,
    MEMBER_REMOVE,
    RANGE,
    STATUS,
    TXN,
    RpcFailedError,
)
from harness.member_process import KVORUM_BINARY
from harness.polling import wait_for
from harness.process_cluster import format_initial_cluster
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.wal.encoder import SEGMENT_SIZE
from kvorum._wire.pb import etcdserverpb as pb
from tests.e2e.corruption.matrix.authenticated_member import AdminCredentials, AuthenticatedMember
from tests.e2e.corruption.matrix.pairwise_cases import CorruptionCase
from tests.e2e.corruption.matrix.workload import LOW_SNAPSHOT_COUNT, VerifyingWorkload


class MatrixCluster:
    """The cluster for one case of the matrix.

    ``nodes`` are the current members. ``etcd`` is the path of the etcd binary, if the case needs
    it.
    """

    def __init__(
        self, case: CorruptionCase, directory: Path, etcd: Path | None, *, snapshots: bool
    ) -> None:
        self.case, self.directory, self.etcd = case, directory, etcd
        self.workload = VerifyingWorkload()
        self.credentials = AdminCredentials()
        self.nodes: list[AuthenticatedMember] = []
        self._created: list[AuthenticatedMember] = []
        self._flags = ["--bcrypt-cost=4"]
        if snapshots or case.origin == "purged":
            self._flags += [f"--snapshot-count={LOW_SNAPSHOT_COUNT}", "--max-wals=1"]
        self.victim = self._create_node("victim")

    @property
    def other_nodes(self) -> list[AuthenticatedMember]:
        return [node for node in self.nodes if node is not self.victim]

    def close(self) -> None:
        for node in self._created:
            node.close()
            # Delete the WALs to save disk space, because each one preallocates 128 MB.
            for wal_dir in node.directory.glob("**/wal"):
                shutil.rmtree(wal_dir, ignore_errors=True)

    def get_admin_env(self) -> dict[str, str]:
        """Return the environment variables that authenticate kvorumctl as the administrator."""
        variables = {"ETCDCTL_USER": f"{self.credentials.user}:{self.credentials.password}"}
        if self.credentials.up_dir is not None:
            variables["ETCDCTL_CACERT"] = self.credentials.up_dir.ca_cert_file
        return variables

    def run_tool_as_admin(self, *command: str) -> ProcessResult:
        return run_cli_tool(command, self.get_admin_env())

    def save_snapshot(self, node: AuthenticatedMember, path: Path) -> None:
        scheme = node.peer_url.partition(":")[0]
        endpoint = f"--endpoints={scheme}://{node.endpoint}"
        result = self.run_tool_as_admin("kvorumctl", endpoint, "snapshot", "save", str(path))
        assert result.code == 0, result.stderr

    def _create_node(self, name: str, *, is_etcd: bool = False) -> AuthenticatedMember:
        node = AuthenticatedMember(self.directory, name, self.credentials, self._flags)
        if is_etcd:
            assert self.etcd is not None
            node.binary = self.etcd
        self._created.append(node)
        return node

    def build(self) -> None:
        """Start all members, and write the workload's initial data."""
        case, victim = self.case, self.victim
        is_learner, is_etcd = case.role == "learner", case.others == "etcd"
        if case.origin == "etcd":
            assert self.etcd is not None
            victim.binary = self.etcd
        if case.origin == "new" and case.role in ("leader", "follower"):
            self._start_initial_cluster(
                [victim, *(self._create_node(n, is_etcd=is_etcd) for n in "ab")]
            )
            return
        joins = is_learner or case.origin in ("joined", "learner")
        # If the origin is "up", the first member must be Kvorum, because etcd has no `up` command.
        first_node = (
            self._create_node("a", is_etcd=is_etcd and case.origin != "up") if joins else victim
        )
        self._bootstrap_from_origin(first_node)
        if joins:
            victim.credentials = self.credentials
            self.add_member(victim, is_learner=is_learner or case.origin == "learner")
        if case.origin == "learner" and not is_learner:
            self.promote_learner(victim)
        if case.origin == "etcd":
            self._switch_victim_to_kvorum()
        if case.origin == "purged":
            self._force_wal_purge(first_node)
        self._adjust_cluster_size(first_node)

    def _adjust_cluster_size(self, first_node: AuthenticatedMember) -> None:
        case = self.case
        if case.role == "single":
            if first_node is not self.victim:
                self.remove_member(first_node, via=self.victim)
            return
        for name in "abc"[len(self.other_nodes) : 3 if case.role == "learner" else 2]:
            self.add_member(self._create_node(name, is_etcd=case.others == "etcd"))

    def _start_initial_cluster(self, nodes: list[AuthenticatedMember]) -> None:
        self.nodes = nodes
        for node in nodes:
            node.initial_cluster = format_initial_cluster(nodes)
            node.launch()
        self.workload.write_initial_data(nodes[0])

    def _bootstrap_from_origin(self, first_node: AuthenticatedMember) -> None:
        origin = self.case.origin
        if origin in ("snapshot", "archive"):
            self._bootstrap_from_backup(first_node)
        elif origin == "forced":
            lost = self._create_node("lost")
            self._start_initial_cluster([first_node, lost])
            lost.kill()
            self.force_new_cluster(first_node)
            self.nodes = [first_node]
        elif origin == "up":
            self._bootstrap_with_kvorum_up(first_node)
        else:
            self._start_initial_cluster([first_node])

    def force_new_cluster(self, node: AuthenticatedMember) -> None:
        """Restart a member with ``--force-new-cluster``.

        For Kvorum, the flag stays set, because operators often forget to remove it. For etcd, the
        flag has to be cleared, or etcd would remove all other members again the next time it
        started.
        """
        node.stop()
        (node.data_dir / "member" / "forced-new-cluster").unlink(missing_ok=True)
        node.add_flags(["--force-new-cluster"])
        node.launch()
        node.call_with_retry(RANGE, key=b"k")
        if node.binary != KVORUM_BINARY:
            node.flags.remove("--force-new-cluster")

    def _bootstrap_with_kvorum_up(self, first_node: AuthenticatedMember) -> None:
        up_dir = first_node.up_dir = MemberDir(str(first_node.directory / "up"))
        first_node.data_dir = Path(up_dir.data_dir)
        first_node.launch()
        wait_for(lambda: "--join" in first_node.read_output(), "the output of kvorum up")
        first_node.stop()
        with Path(up_dir.config_file).open("a") as config:
            config.writelines(f"{flag[2:].replace('=', ': ')}\n" for flag in self._flags)
        # The other members use the same certificate. Give them a copy, because `up` replaces the
        # original each time it starts.
        shared = MemberDir(str(self.directory / "shared"))
        shutil.copytree(Path(up_dir.path, "tls"), Path(shared.path, "tls"))
        credentials = up_dir.load_access()
        assert credentials is not None
        self.credentials = first_node.credentials = AdminCredentials(
            credentials.user, credentials.password, shared
        )
        self._start_initial_cluster([first_node])

    def _bootstrap_from_backup(self, first_node: AuthenticatedMember) -> None:
        source = self._create_node("source")
        self._start_initial_cluster([source])
        flags = [
            f"--data-dir={first_node.data_dir}",
            f"--name={first_node.name}",
            f"--initial-cluster={first_node.name}={first_node.peer_url}",
            f"--initial-advertise-peer-urls={first_node.peer_url}",
            *(["--to-etcd"] if first_node.binary != KVORUM_BINARY else []),
        ]
        if self.case.origin == "snapshot":
            self.save_snapshot(source, self.directory / "first.db")
            restore = ["kvorumutl", "snapshot", "restore", str(self.directory / "first.db"), *flags]
        else:
            archive = (self.directory / "archive").as_uri()
            source.stop()
            source.flags.append(f"--backup-to={archive}")
            source.launch()
            restore = ["kvorumutl", "restore", archive, *flags]
        wait_for(
            lambda: self.run_tool_as_admin(*restore).code == 0, "a backup to restore", interval=1.0
        )
        source.kill()
        self.nodes = [first_node]
        first_node.launch()

    def _switch_victim_to_kvorum(self) -> None:
        self.wait_until_caught_up(self.victim)
        self.victim.stop()
        self.victim.binary = KVORUM_BINARY
        self.victim.launch()

    def _force_wal_purge(self, via: AuthenticatedMember) -> None:
        """Fill the victim's first WAL segment with no-op transactions, so that the victim purges
        that segment."""
        always_false = pb.Compare(key=b"k", target="VERSION", version=1)
        put = pb.RequestOp(request_put=pb.PutRequest(key=b"k", value=b"x" * 1_400_000))
        for _ in range(SEGMENT_SIZE // 1_400_000 + 2):
            via.call_with_retry(TXN, compare=[always_false], success=[put])
        for _ in range(2 * LOW_SNAPSHOT_COUNT):
            via.call_with_retry(
                TXN, compare=[always_false], success=[pb.RequestOp(request_put={"key": b"k"})]
            )
        self.wait_until_caught_up(self.victim)
        self.victim.stop()
        self.victim.launch()  # members purge old segments at startup

        def is_purged() -> bool:
            return not self.victim.wal_files()[0].name.startswith("0" * 16)

        wait_for(is_purged, "a purged log")

    def add_member(self, node: AuthenticatedMember, *, is_learner: bool = False) -> None:
        listed = [peer for peer in self.nodes if self.get_member_list_entry(peer).ID] + [node]
        urls = [node.peer_url]
        self.get_running_voter().call_with_retry(
            MEMBER_ADD, "already exists", peerURLs=urls, isLearner=is_learner
        )
        if node not in self.nodes:
            self.nodes.append(node)
        node.initial_cluster = format_initial_cluster(listed)
        node.flags.append("--initial-cluster-state=existing")
        node.launch()
        self.wait_until_caught_up(node)

    def remove_member(self, node: AuthenticatedMember, *, via: AuthenticatedMember) -> None:
        via.call_with_retry(MEMBER_REMOVE, "not found", ID=self.get_member_list_entry(node).ID)
        self.nodes.remove(node)
        node.kill()

    def promote_learner(self, node: AuthenticatedMember) -> None:
        self.other_nodes[0].call_with_retry(MEMBER_PROMOTE, ID=self.get_member_list_entry(node).ID)

    def get_running_voter(self) -> AuthenticatedMember:
        is_learner = self.case.role == "learner"
        voters = self.other_nodes if is_learner and self.other_nodes else self.nodes
        return next(node for node in voters if node.running)

    def get_member_list_entry(self, node: AuthenticatedMember) -> pb.Member:
        """Return a node's entry in the member list, or an empty entry if the node is not listed."""
        members = self.get_running_voter().call_with_retry(MEMBER_LIST, linearizable=True).members
        return next((member for member in members if node.peer_url in member.peerURLs), pb.Member())

    def wait_until_caught_up(self, node: AuthenticatedMember) -> None:
        """Wait until a voter or learner has applied all entries so far."""
        wait_for(lambda: self.is_caught_up(node), f"{node.name} to catch up", interval=0.2)

    def is_caught_up(self, node: AuthenticatedMember) -> bool:
        with suppress(RpcFailedError):
            voter = self.get_running_voter()
            # A learner cannot issue tokens, so log in on a voter. The learner accepts the token
            # once it has applied the log entry for that login.
            token = voter.log_in(self.credentials.user, self.credentials.password)
            applied = voter.call_with_token(token, STATUS).raftAppliedIndex
            time.sleep(0.1)
            return bool(node.call_with_token(token, STATUS).raftAppliedIndex >= applied)
        return False
