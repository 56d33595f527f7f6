"""Test the rendezvous backend for torchrun against a real PyTorch installation.

Run these tests with `make torch`. The file name does not start with ``test_``, so other pytest runs
skip it. Importing PyTorch takes several seconds, so most tests simulate nodes with threads, and
only the last two start torchrun.
"""

from __future__ import annotations

import json
import os
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import torch
from torch.distributed.elastic import rendezvous as api
from torch.distributed.elastic.rendezvous import dynamic_rendezvous as dynamic
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

from harness.certificates import CertificateAuthority
from harness.doc_example_runner import DocExampleRunner, extract_doc_examples
from harness.free_ports import free_port
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import start_cluster, wait_for_leader
from harness.user_project import ROOT
from kvorum import Client
from kvorum._common.status_codes import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client.blocking.transport import Transport
from kvorum.client.rpc_methods import TXN
from kvorum.integrations.torch import _state_from_json, _state_to_json

DOC_PAGE = ROOT / "docs" / "integrations/pytorch.md"
NodeFactory = Callable[..., Any]


@pytest.fixture(scope="module", params=["kvorum", "etcd37_binary"])
def binary(request: pytest.FixtureRequest) -> Path:
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="module")
def server(binary: Path, module_members: MemberFactory) -> MemberProcess:
    return module_members(binary).start()


@pytest.fixture
def job() -> str:
    return uuid4().hex


@pytest.fixture
def db(server: MemberProcess, job: str) -> Iterator[Client]:
    """A client for the job's keys."""
    with Client(server.endpoint, timeout=30) as client:
        yield client.namespace(f"torchrun/{job}/")


@pytest.fixture
def node(server: MemberProcess, job: str, members: MemberFactory) -> Iterator[NodeFactory]:
    """Return a factory that creates rendezvous handlers as torchrun does. Nodes are ranked in the
    order in which they are created.

    This fixture depends on ``members`` so that it is torn down first. That stops the heartbeats
    before any servers that the test started are stopped.
    """
    handlers = []

    def create_handler(
        min_nodes: int = 1, max_nodes: int = 1, endpoint: str = server.endpoint, **conf: Any
    ) -> Any:
        conf = {"keep_alive_interval": 1, "last_call_timeout": 1, "join_timeout": 60} | conf
        address = f"127.0.0.{len(handlers) + 1}"
        params = api.RendezvousParameters(
            "kvorum", endpoint, job, min_nodes, max_nodes, address, **conf
        )
        handlers.append(get_rendezvous_handler(params))
        return handlers[-1]

    yield create_handler
    for handler in handlers:
        handler._stop_heartbeats()
        handler._store._backend.db.close()


def run_rendezvous(*handlers: Any) -> list[Any]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda handler: handler.next_rendezvous(), handlers))


def test_json_keeps_every_field_of_the_state() -> None:
    """This test fails if a new version of PyTorch adds a field to the rendezvous state."""
    state, now = dynamic._RendezvousState(), datetime.now(UTC)
    a, b, c = (dynamic._NodeDesc("host", 7, n) for n in range(3))
    fields = {
        "round": 3,
        "complete": True,
        "closed": True,
        "deadline": now,
        "participants": {a: 0},
        "wait_list": {b},
        "redundancy_list": {c},
        "last_heartbeats": dict.fromkeys((a, b, c), now),
    }
    vars(state).update(fields)
    restored = pickle.loads(_state_from_json(json.loads(_state_to_json(pickle.dumps(state))), 0))
    assert vars(restored) == fields


def test_job_requires_rendezvous_id() -> None:
    with pytest.raises(ValueError, match="--rdzv-id"):
        get_rendezvous_handler(api.RendezvousParameters("kvorum", "", "none", 1, 1))


def test_unreachable_endpoint_fails_at_startup(node: NodeFactory) -> None:
    with pytest.raises(api.RendezvousConnectionError, match=r"127\.0\.0\.1:1\b"):
        node(endpoint="etcd://127.0.0.1:1/?timeout=0.2")


def test_survivors_replace_dead_rank_0(node: NodeFactory) -> None:
    first, *others = (node(2, 3, last_call_timeout=3) for _ in range(3))
    before = run_rendezvous(first, *others)
    assert [info.bootstrap_store_info.master_addr for info in before] == ["127.0.0.1"] * 3
    first._stop_heartbeats()
    after = run_rendezvous(*others)
    assert [(info.rank, info.world_size) for info in after] == [(0, 2), (1, 2)]
    assert [info.bootstrap_store_info.master_addr for info in after] == ["127.0.0.2"] * 2


@pytest.mark.parametrize("dead", [0, 1])
def test_rendezvous_completes_when_node_dies_midway(node: NodeFactory, dead: int) -> None:
    nodes = [node(1, 2, read_timeout=1) for _ in range(2)]
    dying = nodes.pop(dead)

    def join_and_die(context: Any, deadline: float) -> Any:
        joined = context.node in context.state.participants
        return dynamic._Action.FINISH if joined else dynamic._Action.ADD_TO_PARTICIPANTS

    dying._op_executor.run(join_and_die, 0)
    assert nodes[0].next_rendezvous().world_size == 1


def test_add_counts_once_when_responses_are_lost(
    node: NodeFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    stores = [node()._store for _ in range(4)]
    send, calls = Transport._send, count()

    def send_lossily(transport: Transport, request: Any) -> Any:
        response = send(transport, request)
        if request.path == TXN.path and next(calls) % 3 == 2:
            raise RpcError(Code.UNAVAILABLE, "lost")
        return response

    monkeypatch.setattr(Transport, "_send", send_lossily)
    with ThreadPoolExecutor(4) as pool:
        totals = pool.map(lambda store: store.add("n", 2), stores * 5)
        assert sorted(totals) == list(range(2, 42, 2))
    assert stores[0].get("n") == b"40"


def test_wait_times_out_as_pytorch_expects(node: NodeFactory) -> None:
    store = node().next_rendezvous().store
    store.set("there", "1")
    with pytest.raises(torch.distributed.DistStoreError, match="missing"):
        store.wait(["there", "missing"], timedelta(seconds=0.1))


def test_nodes_stay_in_the_job_through_a_long_outage(
    node: NodeFactory, server: MemberProcess, db: Client
) -> None:
    url = f"etcd://{server.endpoint}/?timeout=1"
    nodes = [node(2, 2, url), node(2, 2, url)]
    stores = [info.store for info in run_rendezvous(*nodes)]
    with ThreadPoolExecutor() as pool:
        server.kill()
        waiting = pool.submit(stores[0].wait, ["late"], timedelta(seconds=3))
        time.sleep(4)  # exceeds both the wait timeout and PyTorch's heartbeat timeout
        server.start()
        restarted_at = time.time()
        stores[1].set("late", "1")
        waiting.result()

    def have_both_sent_heartbeats() -> bool:
        heartbeats = [timestamp for _, _, _, timestamp, *_ in db.get("state").json()[-1]]
        return len(heartbeats) == 2 and min(heartbeats) > restarted_at + 2

    wait_for(have_both_sent_heartbeats, "heartbeats of both nodes", timeout=20, interval=0.2)


def test_rendezvous_fails_after_outage_timeout(
    node: NodeFactory, binary: Path, members: MemberFactory
) -> None:
    member = members(binary).start()
    handler = node(endpoint=f"etcd://{member.endpoint}/?timeout=1", outage_timeout=1)
    member.kill()
    with pytest.raises(api.RendezvousConnectionError):
        handler.next_rendezvous()


def test_keys_expire_only_after_job_ends(node: NodeFactory, db: Client) -> None:
    handler = node(ttl=3)
    handler.next_rendezvous()
    created = db.get("state").create_revision
    wait_for(lambda: db.count() == 1, "expiry of the store", interval=0.2)
    assert db.get("state").create_revision == created
    assert handler.shutdown()
    with pytest.raises(api.RendezvousClosedError):
        node().next_rendezvous()
    wait_for(lambda: db.count() == 0, "expiry of the state", interval=0.2)


def test_new_job_does_not_see_old_job_store(node: NodeFactory, db: Client) -> None:
    old = node()
    old.next_rendezvous().store.add("n", 1)
    old.shutdown()
    db.delete("state")  # Simulate the rendezvous state expiring before the store's keys do.
    assert node().next_rendezvous().store.add("n", 1) == 1


def test_stored_pickle_is_not_loaded(node: NodeFactory, db: Client, tmp_path: Path) -> None:
    class MaliciousPickle:
        def __reduce__(self) -> Any:
            return os.mkdir, (str(tmp_path / "attacked"),)

    handler = node()
    db.put("state", pickle.dumps(MaliciousPickle()))
    with pytest.raises(api.RendezvousStateError, match="invalid"):
        handler.next_rendezvous()
    db.delete("state")
    handler.next_rendezvous()
    db.put("state", pickle.dumps(MaliciousPickle()))
    wait_for(lambda: db.get("state").raw.startswith(b"[0, true"), "repair by the running job")
    assert not (tmp_path / "attacked").exists()


def test_backend_supports_tls_and_auth(
    node: NodeFactory, binary: Path, members: MemberFactory, request: pytest.FixtureRequest
) -> None:
    job, monkeypatch = map(request.getfixturevalue, ("job", "monkeypatch"))
    ca, url = CertificateAuthority(members.directory / "tls"), f"https://127.0.0.1:{free_port()}"
    member = members(binary, flags=["--bcrypt-cost=4"])
    member.add_tls_listener(url, ca.issue("server"), ca.ca_file).start()
    with Client(member.endpoint, timeout=30) as admin:
        for name in "root", "ada":
            admin.auth.add_user(name, password="secret")
            admin.auth.add_role(name)
            admin.auth.grant_role(name, name)
        admin.auth.grant_permission("ada", "readwrite", prefix=f"torchrun/{job}/")
        admin.auth.enable()
    cert, key, *_ = ca.issue("machine")
    conf = {"user": "ada", "password": "secret", "cacert": ca.ca_file, "cert": cert, "key": key}
    with pytest.raises(api.RendezvousConnectionError, match="password"):
        node(endpoint=url, **conf | {"password": "wrong"})
    first = node(2, 2, url, **conf)
    for name, value in (conf | {"endpoints": url}).items():
        monkeypatch.setenv(f"ETCDCTL_{name.upper()}", value)
    assert [info.rank for info in run_rendezvous(first, node(2, 2, ""))] == [0, 1]


# --- torchrun -----------------------------------------------------------------------------------


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """Put a torchrun script on PATH. The tests import PyTorch from the TORCH_PYTHON environment,
    but do not have access to its scripts."""
    script = tmp_path / "torchrun"
    script.write_text(f"#!{sys.executable}\nfrom torch.distributed.run import main\nmain()\n")
    script.chmod(0o755)
    return {
        "PATH": f"{tmp_path}:{os.defpath}",
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "PET_LOCAL_ADDR": "127.0.0.1",
        "TMPDIR": str(tmp_path),
    }


def test_documentation_examples_run(
    server: MemberProcess, environment: dict[str, str], tmp_path: Path
) -> None:
    DocExampleRunner(tmp_path, environment | {"ETCDCTL_ENDPOINTS": server.endpoint}).run_page(
        DOC_PAGE
    )


# This code is inserted into the training loop from the documentation. It reports progress and slows
# the loop down.
PROGRESS_SNIPPET = """\
    if step % 10 == 1:
        with open("progress", "a") as file:
            print(dist.get_world_size(), dist.get_rank(), os.getpid(), os.getppid(), file=file)
    if not os.path.exists("hurry"):
        __import__("time").sleep(0.2)
    optimizer.step()
"""


class TorchTrainingJob:
    """Runs the training script from the documentation on several nodes, each with two workers."""

    def __init__(
        self, directory: Path, environment: dict[str, str], servers: list[MemberProcess]
    ) -> None:
        self.directory, self.environment = directory, environment
        self.endpoints = ",".join(server.endpoint for server in servers)
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self.seen_workers: set[int] = set()
        self.started_at = time.monotonic()
        script = extract_doc_examples(DOC_PAGE)[0].text
        (directory / "train.py").write_text(
            script.replace("    optimizer.step()\n", PROGRESS_SNIPPET)
        )
        (directory / "progress").touch()

    def add_node(self) -> None:
        command = (
            f"torchrun --rdzv-backend=kvorum --rdzv-endpoint={self.endpoints} --rdzv-id=proof"
            " --nnodes=2 --nproc-per-node=2 --max-restarts=3 train.py 600"
        )
        with (self.directory / "output").open("a") as output:
            process = subprocess.Popen(
                command.split(),
                cwd=self.directory,
                env=self.environment,
                stdout=output,
                stderr=output,
            )
        self.nodes[process.pid] = process

    def wait_for_new_workers(self, after: str) -> dict[int, tuple[int, int]]:
        """Wait until four new workers have saved a checkpoint. Return a mapping from each rank to
        its (worker PID, node PID)."""

        def find_new_workers() -> dict[int, tuple[int, int]] | None:
            assert all(node.poll() is None for node in self.nodes.values()), self.read_output()
            lines = (self.directory / "progress").read_text().splitlines()
            rows = [tuple(map(int, line.split())) for line in lines]
            new = {
                row[1]: row[2:]
                for row in rows
                if rows.count(row) > 1 and row[2] not in self.seen_workers
            }
            return new if len(new) == 4 else None

        workers = wait_for(find_new_workers, f"training after {after}", timeout=180, interval=0.5)
        self.seen_workers |= {worker for worker, _ in workers.values()}
        step, _ = torch.load(self.directory / "checkpoint.pt")
        print(f"{time.monotonic() - self.started_at:4.0f} s: at step {step} after {after}")
        return workers

    def read_output(self) -> str:
        return (self.directory / "output").read_text()

    def kill_node(self, pid: int) -> None:
        """Kill torchrun and its workers, each of which has its own process group."""
        node = self.nodes.pop(pid)
        if node.poll() is None:
            node.send_signal(signal.SIGSTOP)
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                with suppress(ProcessLookupError):
                    os.kill(int(child), signal.SIGKILL)
            node.kill()
            node.wait()

    def close(self) -> None:
        for pid in list(self.nodes):
            self.kill_node(pid)


def test_training_survives_loss_of_worker_server_and_rank_0_node(
    binary: Path, members: MemberFactory, environment: dict[str, str], tmp_path: Path
) -> None:
    servers = [members(binary, name=name) for name in "abc"]
    start_cluster(servers)
    first = wait_for_leader(servers)
    # List the leader first, because clients connect to the first server.
    servers.sort(key=lambda server: server is not first)
    training = TorchTrainingJob(tmp_path, environment, servers)
    with closing(training):
        training.add_node()
        training.add_node()
        workers = training.wait_for_new_workers("the start")
        os.kill(workers[3][0], signal.SIGKILL)
        workers = training.wait_for_new_workers("the loss of a worker")
        wait_for_leader(servers).kill()
        training.kill_node(workers[0][1])
        training.add_node()
        training.wait_for_new_workers("the loss of the leader and of rank 0's node")
        (tmp_path / "hurry").touch()
        codes = [node.wait(120) for node in training.nodes.values()]
    assert codes == [0, 0], training.read_output()
    assert "y = 3.00 x + 2.00\n" in training.read_output()
    assert "exit barrier" not in training.read_output()
    assert torch.load(tmp_path / "checkpoint.pt")[0] == 600
    print(f"{time.monotonic() - training.started_at:4.0f} s: finished")
