"""The scenarios of `make kubelet`. Each has its own namespace, so they can run at the same time.

This file's name keeps pytest from collecting it outside the node.
"""

from __future__ import annotations

import json
import secrets
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path
from urllib.request import urlopen

import pytest

from harness.polling import wait_for
from harness.s3_server import S3_ACCESS_KEY, S3_SECRET_KEY
from tests.suites.kubelet.checks import (
    MAX_PAUSE_SECONDS,
    NotServingError,
    Writer,
    assert_never_empty,
    assert_one_cluster,
    put_key,
    read_keys,
)
from tests.suites.kubelet.isolation import NODE_IP
from tests.suites.kubelet.namespace import PLAIN_HTTP_VALUE, TLS_VALUE, Namespace
from tests.suites.kubelet.node import DNS_CACHE_SECONDS, S3_PORT

ANY_PORT = "http://127.0.0.1:0"

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture
def namespace(request: pytest.FixtureRequest) -> Iterator[Namespace]:
    name = request.node.name.removeprefix("test_").replace("_", "-")
    with closing(Namespace(f"{name}-{secrets.token_hex(2)}")) as namespace:
        yield namespace


def assert_pods_keep_waiting(namespace: Namespace, count: int, reason: str) -> None:
    """Check that the pods explain why they wait, and still wait once DNS is up to date."""
    namespace.wait_for_pods(count, ready=False)
    namespace.wait_for_log("kvorum-0", reason)
    time.sleep(DNS_CACHE_SECONDS + 5)
    for pod in namespace.list_pods():
        assert not pod["status"]["containerStatuses"][0]["ready"]


def test_resize(namespace: Namespace) -> None:
    namespace.install("replicaCount=1")
    with Writer(namespace) as writer:
        with writer.during("1 to 3"):
            namespace.upgrade("replicaCount=3")
        with writer.during("3 to 5", size=5):
            namespace.follow("Change the size")
        with pytest.raises(AssertionError, match="first upgrade with replicaCount=5,members=3"):
            namespace.upgrade("replicaCount=3")
        with writer.during("5 to 3"):
            namespace.follow("Change the size", 1)


def test_rollbacks_with_helm_3(namespace: Namespace) -> None:
    helm = Path(sys.executable).with_name("helm")
    upgrade = f"{helm} upgrade kvorum deploy/helm --reuse-values --set"
    namespace.run(f"{helm} install kvorum deploy/helm --set {TLS_VALUE} --wait")
    namespace.run(f"{upgrade} clusterSecret.existingSecret=kvorum-cluster --wait")
    namespace.run(f"{helm} rollback kvorum --wait")
    with Writer(namespace) as writer, writer.during("failed growth"):
        namespace.run("kubectl create quota disks --hard=persistentvolumeclaims=3")
        with pytest.raises(AssertionError, match="UPGRADE FAILED"):
            namespace.run(f"{upgrade} replicaCount=5 --wait --timeout 20s")
        namespace.run(f"{helm} rollback kvorum --wait --timeout 15m")


def test_plain_manifest(namespace: Namespace) -> None:
    namespace.follow("Install without Helm", page="../deploy/README.md")
    assert namespace.follow("Connect an application").endswith("OK\n")
    assert_one_cluster(namespace, 3, put_key(namespace, "key"))


def test_upgrades(namespace: Namespace) -> None:
    namespace.follow("Install")
    password = namespace.read_password()
    with Writer(namespace) as writer:
        with writer.during("first upgrade"):
            namespace.follow("Prepare for production")
        with writer.during("second upgrade"):
            namespace.upgrade("resources.limits.memory=512Mi")
        with writer.during("third upgrade"):
            namespace.follow("Upgrade and roll back")
        assert read_quotas(namespace) == {4 << 30}
        with writer.during("rollback"):
            namespace.follow("Upgrade and roll back", 1)
        assert 4 << 30 not in read_quotas(namespace)
    assert namespace.read_password() == password


def read_quotas(namespace: Namespace) -> set[float]:
    """Read each pod's quota from the port that the PodMonitor uses."""
    pages = (namespace.read(f"pods/kvorum-{n}:2381/proxy/metrics") for n in range(3))
    return {float(page.split("\netcd_server_quota_backend_bytes ")[1].split()[0]) for page in pages}


def test_client_tls(namespace: Namespace) -> None:
    notes = namespace.install("replicaCount=3")
    outputs = [namespace.run(line) for line in notes.splitlines() if line.startswith("    kubectl")]
    assert outputs[-1] == namespace.read_password()
    namespace.follow("Connect an application")
    etcdctl = "etcdctl --dial-timeout=30s"
    members = json.loads(namespace.run(f"kubectl exec client -- {etcdctl} member list -w json"))
    for url in ("https://kvorum:2379", *(one["clientURLs"][0] for one in members["members"])):
        put = f"ETCDCTL_ENDPOINTS={url} {etcdctl} put greeting hello"
        assert namespace.run(f"kubectl exec client -- sh -c '{put}'") == "OK\n"


def test_restore(namespace: Namespace) -> None:
    (namespace.directory / "backup.env").write_text(
        f"AWS_ACCESS_KEY_ID={S3_ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY={S3_SECRET_KEY}\n"
        f"AWS_ENDPOINT_URL=http://{NODE_IP}:{S3_PORT}\nAWS_ALLOW_HTTP=true\nAWS_REGION=us-east-1\n"
    )
    namespace.follow("Install")
    keys = put_key(namespace, "before-backups")
    namespace.follow("Take backups")
    namespace.follow("Take backups", 1)
    with assert_never_empty(namespace):
        keys |= put_key(namespace, "after-full-backup")
        namespace.lose_volumes(0, 1, 2)
        assert_one_cluster(namespace, 3, keys)
        keys |= put_key(namespace, "after-restore")
        old_password = namespace.read_password()
        namespace.follow("Uninstall")
        namespace.follow("Uninstall", 1)
        namespace.run("kubectl delete secret kvorum-backup")
        namespace.follow("All volumes are lost")
        assert_one_cluster(namespace, 3, keys)
    with pytest.raises(NotServingError, match="authentication failed"):
        read_keys(namespace.list_pods()[0], old_password)


def test_single_failures(namespace: Namespace) -> None:
    namespace.follow("Install")
    assert namespace.follow("Connect an application").endswith("OK\n")
    with pytest.raises(NotServingError, match="user name is empty"):
        read_keys(namespace.list_pods()[0], password="")
    with Writer(namespace) as writer:
        with writer.during("deleted leader"):
            namespace.delete_pods(find_leader(namespace))
        with writer.during("lost volume"):
            namespace.follow("One volume is lost")
    namespace.follow("When something goes wrong")


def find_leader(namespace: Namespace) -> str:
    return next(
        f"kvorum-{n}"
        for n in range(3)
        if "\netcd_server_is_leader 1" in namespace.read(f"pods/kvorum-{n}:2381/proxy/metrics")
    )


def test_reinstall(namespace: Namespace) -> None:
    namespace.install("replicaCount=1")
    keys, password = put_key(namespace, "key"), namespace.read_password()
    with assert_never_empty(namespace):
        namespace.follow("Uninstall")
        namespace.wait_for_pods(0)
        namespace.install("replicaCount=3")  # two empty pods would be a majority
        assert_one_cluster(namespace, 3, keys)
        namespace.follow("Uninstall")
        namespace.wait_for_pods(0)
        for values in ("replicaCount=1", "fullnameOverride=other"):
            with pytest.raises(AssertionError, match="no member would use it"):
                namespace.install(values)
        namespace.run(
            f"helm install kvorum deploy/helm --set {TLS_VALUE},replicaCount=1,create=false"
        )
        assert_pods_keep_waiting(namespace, 1, "majority")
        namespace.upgrade("replicaCount=3")
        assert_one_cluster(namespace, 3, keys)
    assert namespace.read_password() == password


def test_lost_majority(namespace: Namespace) -> None:
    namespace.install("auth.enabled=false")
    keys = put_key(namespace, "key")
    with assert_never_empty(namespace):
        namespace.delete_pods(*(f"kvorum-{n}" for n in range(3)))
        assert_one_cluster(namespace, 3, keys)
        namespace.lose_volumes(1, 2)
        assert_pods_keep_waiting(namespace, 3, "kvorumctl recover")
        namespace.follow("Most volumes are lost")
        assert_one_cluster(namespace, 3, keys)


def test_shrink_to_one(namespace: Namespace) -> None:
    def is_spare_serving() -> bool:
        with suppress(NotServingError):
            return bool(read_keys(namespace.list_pods()[2], namespace.read_password()).kvs)
        return False

    namespace.follow("Install")
    keys = put_key(namespace, "key")
    with assert_never_empty(namespace):
        namespace.run("helm upgrade kvorum deploy/helm --reuse-values --set members=1,create=false")
        with pytest.raises(AssertionError, match="may still be members"):
            namespace.upgrade("replicaCount=1")
        namespace.run("kubectl rollout status statefulset/kvorum")
        # The spare pods leave the Service until DNS has the only member's new address.
        wait_for(is_spare_serving, "the spare pod", timeout=2 * DNS_CACHE_SECONDS, interval=1)
        namespace.wait_for_pods(3)
        (member,) = namespace.run("kubectl exec kvorum-2 -- kvorumctl member list").splitlines()
        assert "kvorum-0" in member
        namespace.upgrade("replicaCount=1")
        assert_one_cluster(namespace, 1, keys)
        namespace.lose_volumes(0)
        assert_pods_keep_waiting(namespace, 1, "create")


def test_two_namespaces(namespace: Namespace) -> None:
    """Without passwords, only the names keep a client away from the cluster in its namespace."""
    with closing(Namespace(f"{namespace.name}-other")) as other:
        other.install("auth.enabled=false", tls=PLAIN_HTTP_VALUE)
        namespace.install("auth.enabled=false", tls=PLAIN_HTTP_VALUE)
        with Writer(namespace, home=other) as writer, writer.during("restart"):
            namespace.upgrade("podAnnotations.restart=once")
        own, foreign = (read_keys(one.list_pods()[0], "") for one in (namespace, other))
        assert not foreign.kvs
        assert own.header.cluster_id != foreign.header.cluster_id


def test_embedded_application(namespace: Namespace) -> None:
    namespace.follow("Run it on Kubernetes", page="operations/instances.md")
    address = json.loads(namespace.read("services/app"))["spec"]["clusterIP"]
    restart = "kubectl rollout restart statefulset/app; kubectl rollout status statefulset/app"
    tickets, times = [], [time.monotonic()]
    with ThreadPoolExecutor() as executor:
        rollout = executor.submit(namespace.run, restart)
        while not rollout.done():
            with suppress(OSError), urlopen(f"http://{address}/tickets", b"", timeout=1) as reply:
                tickets.append(int(reply.read()))
                times.append(time.monotonic())
            time.sleep(0.1)
        rollout.result()
    pause = max(b - a for a, b in pairwise([*times, time.monotonic()]))
    print(f"restart: {len(tickets)} tickets, longest pause {pause:.2f} s")
    assert tickets == sorted(set(tickets))
    assert pause <= MAX_PAUSE_SECONDS
