"""What must hold while a scenario runs."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc
import yaml

from harness.grpc_client import AUTHENTICATE, RANGE, GrpcClient
from harness.polling import wait_for
from harness.user_project import ROOT
from kvorum._wire.pb import etcdserverpb as pb
from tests.suites.kubelet.namespace import TIMEOUT_SECONDS, Namespace, get_certificate_file

MAX_PAUSE_SECONDS: Final = 3.0


class NotServingError(Exception):
    """Raised when a pod does not respond, or responds with an error."""


def uses_tls(pod: Any) -> bool:
    return any(volume["name"] == "tls" for volume in pod["spec"]["volumes"])


def connect(pod: Any) -> GrpcClient:
    certificate = get_certificate_file(pod["metadata"]["namespace"]).read_bytes()
    credentials = grpc.ssl_channel_credentials(certificate) if uses_tls(pod) else None
    return GrpcClient(f"{pod['status']['podIP']}:2379", credentials, server_name="kvorum")


def read_keys(pod: Any, password: str) -> Any:
    """Read all keys from one pod, with a client that cannot fail over to another."""
    if "podIP" not in pod["status"]:
        raise NotServingError("the pod has no address")
    metadata: list[tuple[str, str]] = []

    def call(path: str, request: Any) -> bytes:
        body, *error = client.call_raw(
            path, request.SerializeToString(), timeout=10, metadata=metadata
        )
        if not body:
            raise NotServingError(pod["metadata"]["name"], *error)
        return body

    with connect(pod) as client:
        if password:
            login = call(AUTHENTICATE.path, pb.AuthenticateRequest(name="root", password=password))
            metadata.append(("token", pb.AuthenticateResponse.FromString(login).token))
        everything = pb.RangeRequest(key=b"\0", range_end=b"\0")
        return pb.RangeResponse.FromString(call(RANGE.path, everything))


def assert_one_cluster(namespace: Namespace, size: int, revisions: dict[str, int]) -> None:
    """Check that all pods become the voters of one cluster, and serve these keys."""
    namespace.wait_for_pods(size)
    listing = json.loads(namespace.run("kubectl exec kvorum-0 -- kvorumctl member list -w json"))
    assert [member.get("isLearner", False) for member in listing["members"]] == [False] * size
    responses = [read_keys(pod, namespace.read_password()) for pod in namespace.list_pods()]
    assert {one.header.member_id for one in responses} == {one["ID"] for one in listing["members"]}
    for response in responses:
        stored = {entry.key.decode(): entry.mod_revision for entry in response.kvs}
        assert revisions.items() - stored.items() == set(), "acknowledged writes are missing"
    for pod in namespace.list_pods():
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0, pod["status"]


def put_key(namespace: Namespace, key: str) -> dict[str, int]:
    """Write a key, and return it with its revision."""
    response = namespace.run(f"kubectl exec kvorum-0 -- kvorumctl put {key} value -w json")
    return {key: json.loads(response)["header"]["revision"]}


@contextmanager
def assert_never_empty(namespace: Namespace) -> Iterator[None]:
    """Check that no pod serves an empty store during the block, whether or not it is ready."""
    finished = threading.Event()
    futures: list[Future[bool]] = []

    def check(pod: Any) -> bool:
        with suppress(NotServingError):
            response = read_keys(pod, namespace.read_password())
            assert response.kvs, f"{pod['metadata']['name']} serves an empty store"
            return True
        return False

    def poll() -> None:
        # Each check has its own thread, because a deleted pod blocks it until the timeout.
        while not finished.wait(2):
            futures.extend(executor.submit(check, pod) for pod in namespace.list_pods())

    with ThreadPoolExecutor(32) as executor:
        polling = executor.submit(poll)
        try:
            yield
        finally:
            finished.set()
            polling.result()
            reads = sum(future.result() for future in futures)
    assert reads, "no pod could ever be read"


class Write(NamedTuple):
    key: str
    revision: int
    time: float


class Writer:
    """Runs writer.py in the namespace ``home``, against the cluster in ``target``."""

    def __init__(self, target: Namespace, home: Namespace | None = None) -> None:
        self._target, self._home = target, home or target
        self._pauses: dict[str, float] = {}
        variables = {"ETCDCTL_ENDPOINTS": f"kvorum.{target.name}:2379"}
        if uses_tls(target.list_pods()[0]):
            variables = {
                "ETCDCTL_ENDPOINTS": f"https://kvorum.{target.name}:2379",
                "ETCDCTL_CACERT": "/etc/kvorum-ca/ca.crt",
            }
        if password := target.read_password():
            variables["ETCDCTL_USER"] = f"root:{password}"
        pod = yaml.safe_load((ROOT / "examples/kubernetes_client.yaml").read_text())
        pod["metadata"]["name"] = "writer"
        pod["spec"] |= {"restartPolicy": "Never", "terminationGracePeriodSeconds": 1}
        pod["spec"]["containers"][0] |= {
            "command": ["python", "-c", Path(__file__).with_name("writer.py").read_text()],
            "env": [{"name": name, "value": value} for name, value in variables.items()],
        }
        (self._home.directory / "writer.json").write_text(json.dumps(pod))
        self._home.run("kubectl create -f writer.json")
        self._home.run("kubectl wait pod/writer --for=condition=Ready --timeout=5m")

    def _wait_for_next_write(self) -> list[Write]:
        """Return all writes so far."""
        now = time.time()

        def read_writes() -> list[Write] | None:
            log = self._home.read("pods/writer/log")
            assert "Traceback" not in log, log[-3000:]
            lines = (line.split() for line in log.splitlines() if line.startswith("writes/"))
            writes = [Write(key, int(revision), float(at)) for key, revision, at in lines]
            return writes if writes and writes[-1].time > now else None

        return wait_for(read_writes, "a write", timeout=TIMEOUT_SECONDS, interval=1)

    @contextmanager
    def during(self, step: str, *, size: int = 3) -> Iterator[None]:
        """Check that a step keeps the writes and the lock, and record its longest pause."""
        first = len(self._wait_for_next_write()) - 1
        yield
        self._target.wait_for_pods(size)
        writes = self._wait_for_next_write()
        pause, start = max((b.time - a.time, a.time) for a, b in pairwise(writes[first:]))
        self._pauses[step] = pause
        at = time.strftime("%X", time.localtime(start))
        print(f"{step}: {len(writes) - first} writes, longest pause {pause:.2f} s at {at}")
        assert all(a.revision < b.revision for a, b in pairwise(writes))
        assert_one_cluster(self._target, size, {write.key: write.revision for write in writes})

    def __enter__(self) -> Writer:
        return self

    def __exit__(self, *_: object) -> None:
        """Check the pauses last, so that a long one does not hide the results of later steps."""
        self._home.run("kubectl logs writer | grep -v ^writes/ || true")
        assert max(self._pauses.values(), default=0) <= MAX_PAUSE_SECONDS, self._pauses
