"""Builds a cluster in which the victim's directory has a certain history."""

from __future__ import annotations

import shutil
import time
from contextlib import suppress
from pathlib import Path

from kvorum.commands.up.home import Home
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.wal.encoder import SEGMENT_SIZE
from tests.e2e.corruption.matrix.node import Access, Node
from tests.e2e.corruption.matrix.plan import Run
from tests.e2e.corruption.matrix.workload import FREQUENT_SNAPSHOTS, Workload
from tests.harness.cluster import initial_cluster
from tests.harness.forked import Ended, run_tool
from tests.harness.member import OURS
from tests.harness.rpc import (
    MEMBER_ADD,
    MEMBER_LIST,
    MEMBER_PROMOTE,
    MEMBER_REMOVE,
    RANGE,
    STATUS,
    TXN,
    RpcFailed,
)
from tests.harness.wait import wait_for


class Cluster:
    """``nodes`` are the current members. ``etcd`` is the path of etcd, if the run needs it."""

    def __init__(self, run: Run, folder: Path, etcd: Path | None, *, snapshots: bool) -> None:
        self.run, self.folder, self.etcd = run, folder, etcd
        self.workload = Workload()
        self.access = Access()
        self.nodes: list[Node] = []
        self._created: list[Node] = []
        self._flags = ["--bcrypt-cost=4"]
        if snapshots or run.origin == "purged":
            self._flags += [f"--snapshot-count={FREQUENT_SNAPSHOTS}", "--max-wals=1"]
        self.victim = self._node("victim")

    @property
    def others(self) -> list[Node]:
        return [node for node in self.nodes if node is not self.victim]

    def close(self) -> None:
        for node in self._created:
            node.close()
            # Each log allocates 128 MB.
            for directory in node.folder.glob("**/wal"):
                shutil.rmtree(directory, ignore_errors=True)

    def environment(self) -> dict[str, str]:
        """Return the variables with which kvorumctl acts as the administrator."""
        variables = {"ETCDCTL_USER": f"{self.access.user}:{self.access.password}"}
        if self.access.home is not None:
            variables["ETCDCTL_CACERT"] = self.access.home.authority
        return variables

    def tool(self, *command: str) -> Ended:
        return run_tool(command, self.environment())

    def save_snapshot(self, node: Node, path: Path) -> None:
        scheme = node.peer_url.partition(":")[0]
        endpoint = f"--endpoints={scheme}://{node.endpoint}"
        done = self.tool("kvorumctl", endpoint, "snapshot", "save", str(path))
        assert done.code == 0, done.errors

    def _node(self, name: str, *, is_etcd: bool = False) -> Node:
        node = Node(self.folder, name, self.access, self._flags)
        if is_etcd:
            assert self.etcd is not None
            node.binary = self.etcd
        self._created.append(node)
        return node

    def build(self) -> None:
        """Start all members. Afterwards, they have the first part of the workload."""
        run, victim = self.run, self.victim
        is_learner, is_etcd = run.role == "learner", run.others == "etcd"
        if run.origin == "etcd":
            assert self.etcd is not None
            victim.binary = self.etcd
        if run.origin == "new" and run.role in ("leader", "follower"):
            self._start_together([victim, *(self._node(n, is_etcd=is_etcd) for n in "ab")])
            return
        joins = is_learner or run.origin in ("joined", "learner")
        # Only Kvorum has `up`, so beside a learner, it stays the only Kvorum voter.
        founder = self._node("a", is_etcd=is_etcd and run.origin != "up") if joins else victim
        self._found(founder)
        if joins:
            victim.access = self.access
            self.add(victim, is_learner=is_learner or run.origin == "learner")
        if run.origin == "learner" and not is_learner:
            self.promote(victim)
        if run.origin == "etcd":
            self._take_over()
        if run.origin == "purged":
            self._purge(founder)
        self._resize(founder)

    def _resize(self, founder: Node) -> None:
        run = self.run
        if run.role == "single":
            if founder is not self.victim:
                self.remove(founder, via=self.victim)
            return
        for name in "abc"[len(self.others) : 3 if run.role == "learner" else 2]:
            self.add(self._node(name, is_etcd=run.others == "etcd"))

    def _start_together(self, nodes: list[Node]) -> None:
        self.nodes = nodes
        for node in nodes:
            node.initial = initial_cluster(nodes)
            node.launch()
        self.workload.write_first_part(nodes[0])

    def _found(self, founder: Node) -> None:
        origin = self.run.origin
        if origin in ("snapshot", "archive"):
            self._restore(founder)
        elif origin == "forced":
            lost = self._node("lost")
            self._start_together([founder, lost])
            lost.kill()
            self.force_new_cluster(founder)
            self.nodes = [founder]
        elif origin == "up":
            self._up(founder)
        else:
            self._start_together([founder])

    def force_new_cluster(self, node: Node) -> None:
        """Restart a member with the flag, and leave it in its settings, as operators often do."""
        node.stop()
        (node.data_dir / "member" / "forced-new-cluster").unlink(missing_ok=True)
        if node.home is None:
            node.flags.append("--force-new-cluster")
        else:
            config = Path(node.home.config)
            config.write_text(f"{config.read_text()}force-new-cluster: true\n")
        node.launch()
        node.retry(RANGE, key=b"k")
        if node.binary != OURS:  # etcd would remove all other members again at its next start
            node.flags.remove("--force-new-cluster")

    def _up(self, founder: Node) -> None:
        home = founder.home = Home(str(founder.folder / "home"))
        founder.data_dir = Path(home.data)
        founder.launch()
        wait_for(lambda: "--join" in founder.output(), "the output of kvorum up")
        founder.stop()
        with Path(home.config).open("a") as config:
            config.writelines(f"{flag[2:].replace('=', ': ')}\n" for flag in self._flags)
        # The other members share the certificate, which `up` replaces at each start.
        shared = Home(str(self.folder / "shared"))
        shutil.copytree(Path(home.folder, "tls"), Path(shared.folder, "tls"))
        credentials = home.access()
        assert credentials is not None
        self.access = founder.access = Access(credentials.user, credentials.password, shared)
        self._start_together([founder])

    def _restore(self, founder: Node) -> None:
        source = self._node("source")
        self._start_together([source])
        flags = [
            f"--data-dir={founder.data_dir}",
            f"--name={founder.name}",
            f"--initial-cluster={founder.name}={founder.peer_url}",
            f"--initial-advertise-peer-urls={founder.peer_url}",
            *(["--to-etcd"] if founder.binary != OURS else []),
        ]
        if self.run.origin == "snapshot":
            self.save_snapshot(source, self.folder / "first.db")
            restore = ["kvorumutl", "snapshot", "restore", str(self.folder / "first.db"), *flags]
        else:
            archive = (self.folder / "archive").as_uri()
            source.stop()
            source.flags.append(f"--backup-to={archive}")
            source.launch()
            restore = ["kvorumutl", "restore", archive, *flags]
        wait_for(lambda: self.tool(*restore).code == 0, "a backup to restore", every=1.0)
        source.kill()
        self.nodes = [founder]
        founder.launch()

    def _take_over(self) -> None:
        self.wait_until_current(self.victim)
        self.victim.stop()
        self.victim.binary = OURS
        self.victim.launch()

    def _purge(self, via: Node) -> None:
        """Fill a segment of the log with transactions that write nothing."""
        never = pb.Compare(key=b"k", target="VERSION", version=1)
        put = pb.RequestOp(request_put=pb.PutRequest(key=b"k", value=b"x" * 1_400_000))
        for _ in range(SEGMENT_SIZE // 1_400_000 + 2):
            via.retry(TXN, compare=[never], success=[put])
        for _ in range(2 * FREQUENT_SNAPSHOTS):
            via.retry(TXN, compare=[never], success=[pb.RequestOp(request_put={"key": b"k"})])
        self.wait_until_current(self.victim)
        self.victim.stop()
        self.victim.launch()  # which purges right away

        def is_purged() -> bool:
            return not self.victim.wal_files()[0].name.startswith("0" * 16)

        wait_for(is_purged, "a purged log")

    def add(self, node: Node, *, is_learner: bool = False) -> None:
        listed = [one for one in self.nodes if self.listed(one).ID] + [node]
        urls = [node.peer_url]
        self.voter().retry(MEMBER_ADD, "already exists", peerURLs=urls, isLearner=is_learner)
        if node not in self.nodes:
            self.nodes.append(node)
        node.initial = initial_cluster(listed)
        node.flags.append("--initial-cluster-state=existing")
        node.launch()
        self.wait_until_current(node)

    def remove(self, node: Node, *, via: Node) -> None:
        via.retry(MEMBER_REMOVE, "not found", ID=self.listed(node).ID)
        self.nodes.remove(node)
        node.kill()

    def promote(self, node: Node) -> None:
        self.others[0].retry(MEMBER_PROMOTE, ID=self.listed(node).ID)

    def voter(self) -> Node:
        is_learner = self.run.role == "learner"
        voters = self.others if is_learner and self.others else self.nodes
        return next(node for node in voters if node.running)

    def listed(self, node: Node) -> pb.Member:
        """Return a node's entry in the member list, or an empty one."""
        members = self.voter().retry(MEMBER_LIST, linearizable=True).members
        return next((one for one in members if node.peer_url in one.peerURLs), pb.Member())

    def wait_until_current(self, node: Node) -> None:
        """Wait until a voter or learner has applied all entries so far."""
        wait_for(lambda: self.is_current(node), f"{node.name} to catch up", every=0.2)

    def is_current(self, node: Node) -> bool:
        with suppress(RpcFailed):
            voter = self.voter()
            # A learner cannot log in. It accepts the token once it has applied that entry.
            token = voter.log_in(self.access.user, self.access.password)
            applied = voter.call_as(token, STATUS).raftAppliedIndex
            time.sleep(0.1)
            return bool(node.call_as(token, STATUS).raftAppliedIndex >= applied)
        return False
