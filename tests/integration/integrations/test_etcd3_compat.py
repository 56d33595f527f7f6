"""Tests that kvorum-etcd3 behaves like python-etcd3, and keeps working when servers fail.

python-etcd3's own test suite is run by tests/interop/test_python_etcd3.py.
"""

from __future__ import annotations

import hashlib
import io
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from uuid import uuid4

import pytest
from apscheduler.jobstores.base import ConflictingIdError, JobLookupError
from apscheduler.jobstores.etcd import EtcdJobStore
from apscheduler.schedulers.background import BackgroundScheduler

import etcd3
from etcd3 import etcdrpc, events, exceptions
from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import start_cluster
from harness.user_project import ROOT
from kvorum import Client, OutcomeUnknown
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing import Factory

pytestmark = pytest.mark.realtime

TIMEOUT_SECONDS = 30
FAST_FLAGS = ("--heartbeat-interval=50", "--election-timeout=500", "--unsafe-no-fsync")


def connect_client(member: MemberProcess, **options: Any) -> etcd3.Etcd3Client:
    return etcd3.client("127.0.0.1", member.client_port, timeout=TIMEOUT_SECONDS, **options)


@pytest.fixture
def etcd(store: MemberProcess) -> Iterator[etcd3.Etcd3Client]:
    with connect_client(store) as client:
        yield client


@pytest.fixture
def key() -> str:
    return f"/{uuid4()}/"


@pytest.fixture(params=["kvorum", pytest.param("etcd37_binary", marks=pytest.mark.etcd)])
def server(request: pytest.FixtureRequest) -> Path:
    """The server executable, for tests that start their own servers."""
    return request.getfixturevalue(request.param)


def test_kv_methods_match_python_etcd3(etcd: etcd3.Etcd3Client, key: str) -> None:
    assert etcd.get(key) == (None, None)
    first = etcd.put(f"{key}a", "ä").header.revision
    assert etcd.put(f"{key}a", b"\xff", prev_kv=True).prev_kv.value == "ä".encode()
    value, meta = etcd.get(f"{key}a")
    assert (value, meta.version, meta.create_revision, meta.lease_id) == (b"\xff", 2, first, 0)
    assert etcd.get(f"{key}a", revision=first)[0] == "ä".encode()
    assert [etcd.put_if_not_exists(f"{key}b", value) for value in "12"] == [True, False]
    assert [etcd.replace(f"{key}b", "1", value) for value in "34"] == [True, False]
    assert [value for value, _ in etcd.get_prefix(key, sort_target="value", limit=1)] == [b"3"]
    assert [value for value, _ in etcd.get_prefix(key, sort_order="descend")] == [b"3", b"\xff"]
    assert [value for value, _ in etcd.get_range(key, f"{key}b", keys_only=True)] == [b""]
    assert meta.key in [metadata.key for _, metadata in etcd.get_all()]
    assert [etcd.delete(f"{key}a"), etcd.delete(f"{key}a")] == [True, False]
    with pytest.raises(ValueError, match="would delete all keys"):
        etcd.delete_prefix("")
    assert etcd.delete_prefix(key).deleted == 1


def test_transactions_match_python_etcd3(etcd: etcd3.Etcd3Client, key: str) -> None:
    tx = etcd.transactions
    revision = etcd.put(key, "1").header.revision
    true_compares = [
        tx.value(key) != "2",
        tx.version(key) < 2,
        tx.mod(key) == revision,
        tx.create(key) > 0,
    ]
    inner = tx.txn([tx.version(key) == 0], failure=[tx.put(f"{key}a", "2")])
    succeeded, (nested, kvs) = etcd.transaction(true_compares, [inner, tx.get(key, f"{key}z")])
    assert succeeded
    assert not nested.response_txn.succeeded
    assert [(value, meta.mod_revision - revision) for value, meta in kvs] == [
        (b"1", 0),
        (b"2", 1),
    ]
    succeeded, [deleted] = etcd.transaction([tx.value(key, f"{key}z") == "1"], [], [tx.delete(key)])
    assert (succeeded, deleted.response_delete_range.deleted) == (False, 1)
    with pytest.raises(ValueError, match="needs one of"):
        etcd.transaction([tx.value(key)])
    with pytest.raises(TypeError, match="must be a put"):
        etcd.transaction([], ["put"])


def test_watches_match_python_etcd3(etcd: etcd3.Etcd3Client, key: str) -> None:
    changes, cancel = etcd.watch_prefix(key, prev_kv=True)
    first = etcd.put(key, "1").header.revision
    etcd.delete(key)
    put, deleted = islice(changes, 2)
    assert (type(put), put.key, put.value) == (events.PutEvent, key.encode(), b"1")
    assert (type(deleted), deleted.prev_value) == (events.DeleteEvent, b"1")
    with ThreadPoolExecutor() as pool:
        rest = pool.submit(list, changes)
        cancel()
        assert rest.result(TIMEOUT_SECONDS) == []
    no_put = [etcdrpc.WatchCreateRequest.NOPUT]
    assert etcd.watch_once(key, TIMEOUT_SECONDS, start_revision=first).mod_revision == first
    assert etcd.watch_once(key, TIMEOUT_SECONDS, start_revision=first, filters=no_put).version == 0
    with pytest.raises(exceptions.WatchTimedOut):
        etcd.watch_prefix_once(key, 0.05)


def test_watch_callbacks_run_serially_and_survive_exceptions(
    etcd: etcd3.Etcd3Client, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A client runs its watch callbacks one at a time, and keeps calling a callback that has raised
    an exception. Each callback's thread exits when its watch ends."""
    seen: SimpleQueue[tuple[bytes, bool, threading.Thread]] = SimpleQueue()
    barrier = threading.Barrier(2)

    def callback(response: Any) -> None:
        try:
            barrier.wait(0.2)
        finally:
            seen.put((response.events[0].value, barrier.broken, threading.current_thread()))

    first = etcd.add_watch_callback(key, callback)
    etcd.add_watch_prefix_callback(key, callback)
    etcd.put(key, "1")
    calls = [seen.get(timeout=TIMEOUT_SECONDS) for _ in range(2)]
    etcd.cancel_watch(first)
    etcd.put(key, "2")
    assert [call[:2] for call in calls] == [(b"1", True)] * 2
    assert seen.get(timeout=TIMEOUT_SECONDS)[0] == b"2"
    etcd.close()
    for *_, thread in calls:
        thread.join(TIMEOUT_SECONDS)
        assert not thread.is_alive()
    assert seen.empty()
    assert "a watch callback failed" in caplog.text


def test_leases_match_python_etcd3(etcd: etcd3.Etcd3Client, key: str) -> None:
    lease = etcd.lease(60)
    etcd.put(key, "1", lease=lease)
    assert (lease.keys, lease.granted_ttl, lease.refresh()[0].TTL) == ([key.encode()], 60, 60)
    with pytest.raises(exceptions.PreconditionFailedError):
        etcd.lease(60, lease_id=lease.id)
    lease.revoke()
    assert (etcd.get(key)[0], lease.remaining_ttl, lease.refresh()[0].TTL) == (None, -1, 0)


def test_locks_match_python_etcd3(etcd: etcd3.Etcd3Client, key: str) -> None:
    first, second = etcd.lock(key), etcd.lock(key)
    with ThreadPoolExecutor() as pool:
        with first:
            assert etcd.get(f"/locks/{key}")[0] == first.uuid
            assert not any([first.acquire(0), second.acquire(0.05), second.release()])
            # The lock still has its original lease after the failed acquire().
            assert first.refresh()[0].TTL == 60
            waiting = pool.submit(second.acquire, None)
        assert waiting.result(TIMEOUT_SECONDS)
    assert (first.is_acquired(), second.is_acquired()) == (False, True)


def test_lock_is_acquired_despite_lost_response(
    etcd: etcd3.Etcd3Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = etcd._send_request

    def send_txn_twice(method: Any, request: Any, **options: Any) -> Any:
        if isinstance(request, pb.TxnRequest):
            original(method, request)
        return original(method, request, **options)

    monkeypatch.setattr(etcd, "_send_request", send_txn_twice)
    lock = etcd.lock(key)
    assert lock.acquire(0)
    assert lock.is_acquired()


@pytest.mark.parametrize("imports", ["", "import grpc"])
def test_errors_subclass_grpc_error_only_if_grpc_is_imported(
    shared_server_kvorum: MemberProcess,
    imports: str,
) -> None:
    script = f"""{imports}
import sys, etcd3
try:
    etcd3.client("127.0.0.1", {shared_server_kvorum.client_port}).revoke_lease(1)
except {"grpc" if imports else "etcd3.exceptions"}.RpcError as error:
    print(error.details(), error.code().name, "grpc" in sys.modules)
    {"assert error.code() is grpc.StatusCode.NOT_FOUND" if imports else ""}
"""
    command = [sys.executable, "-c", script]
    output = subprocess.check_output(command, cwd=ROOT / "packages/etcd3" / "src", text=True)
    assert output == f"etcdserver: requested lease not found NOT_FOUND {bool(imports)}\n"


def test_client_supports_maintenance_tls_and_auth(
    members: MemberFactory, server: Path, tmp_path: Path
) -> None:
    ca, port = CertificateAuthority(tmp_path / "tls"), free_port()
    server_pair = ca.issue(hosts=["etcd.example"], file="server")
    client_pair = ca.issue(file="client")
    member = members(server, flags=[*FAST_FLAGS, "--bcrypt-cost=4"])
    member.add_tls_listener(f"https://127.0.0.1:{port}", server_pair, ca.ca_file).start()
    with connect_client(member) as etcd:
        check_maintenance(etcd)
    with Client(member.endpoint) as db:
        db.auth.add_user("root", password="secret")
        db.auth.add_role("root")
        db.auth.grant_role("root", "root")
        db.auth.enable()
    tls = ("127.0.0.1", port, ca.ca_file, client_pair.key, client_pair.cert, TIMEOUT_SECONDS)
    name = [("grpc.ssl_target_name_override", "etcd.example")]
    with etcd3.client(*tls, "root", "secret", name) as etcd:
        assert etcd.watch_once("k", TIMEOUT_SECONDS, start_revision=3).value == b"2"
    with pytest.raises(exceptions.RpcError, match="authentication failed"):
        etcd3.client(*tls, "root", "wrong", name)
    with pytest.raises(exceptions.ConnectionFailedError, match="for a different name"):
        etcd3.client(*tls, "root", "secret")
    with (
        connect_client(member) as etcd,
        pytest.raises(exceptions.RpcError, match="user name is empty"),
    ):
        etcd.watch("k")


def check_maintenance(etcd: etcd3.Etcd3Client) -> None:
    etcd.put("k", "1")
    before = etcd.hash()
    etcd.compact(etcd.put("k", "2").header.revision, physical=True)
    etcd.defragment()
    assert etcd.hash() != before
    with pytest.raises(exceptions.RevisionCompactedError) as compacted:
        next(etcd.watch("k", start_revision=1)[0])
    assert compacted.value.compacted_revision == 3
    received: SimpleQueue[object] = SimpleQueue()
    etcd.add_watch_callback("k", received.put, start_revision=1)
    assert isinstance(received.get(timeout=TIMEOUT_SECONDS), exceptions.RevisionCompactedError)

    etcd.snapshot(file := io.BytesIO())
    assert hashlib.sha256(file.getvalue()[:-32]).digest() == file.getvalue()[-32:]

    [member] = etcd.members
    assert etcd.status().leader.id == member.id
    [alarm] = etcd.create_alarm(member.id)
    assert (alarm.alarm_type, list(member.active_alarms)) == (etcdrpc.NOSPACE, [alarm])
    assert (etcd.disarm_alarm(member.id), list(etcd.list_alarms())) == ([alarm], [])


def test_single_endpoint_client_fails_over(members: MemberFactory, server: Path) -> None:
    cluster = [members(server, name=name) for name in "abc"]
    start_cluster(cluster, *FAST_FLAGS, "--strict-reconfig-check=false")
    received: SimpleQueue[Any] = SimpleQueue()
    endpoints = [
        etcd3.Endpoint("127.0.0.1", member.client_port, secure=False) for member in cluster
    ]
    with (
        connect_client(cluster[0]) as etcd,
        etcd3.MultiEndpointEtcd3Client(endpoints[::-1], timeout=TIMEOUT_SECONDS) as other,
    ):
        changes, _ = etcd.watch_prefix("k")
        etcd.add_watch_prefix_callback(
            "k", lambda response: list(map(received.put, response.events))
        )
        etcd.put("k0", "")
        assert next(changes).key == b"k0"
        # While the member is paused, its watches appear to be connected, but they do not receive
        # the writes below.
        cluster[0].process.send_signal(signal.SIGSTOP)
        for name in "k1", "k2":
            wait_for(partial(try_create_key, other, name), "a new leader")
        cluster[0].kill()
        # Use a read to make the client reconnect, because a write could fail with an unknown
        # outcome.
        etcd.get("k0")
        etcd.put("k3", "")
        assert [event.key for event in islice(changes, 3)] == [b"k1", b"k2", b"k3"]
        assert [received.get(timeout=TIMEOUT_SECONDS).key for _ in range(4)] == [
            b"k0",
            b"k1",
            b"k2",
            b"k3",
        ]
        for per_member_call in etcd.status, etcd.hash, etcd.defragment:
            with pytest.raises(exceptions.ConnectionFailedError):
                per_member_call()

        next(member for member in etcd.members if member.name == "a").remove()
        # etcd's leader silently drops a membership change if it has not yet applied the previous
        # one, and a follower may acknowledge a change before the leader has applied it. Write a key
        # between the changes to let the leader catch up.
        etcd.put("removed", "")
        added = etcd.add_member([f"http://127.0.0.1:{free_port()}"])
        etcd.put("added", "")
        added.update([cluster[0].peer_url])
        assert [member.peer_urls for member in etcd.members if not member.name] == [
            [cluster[0].peer_url]
        ]


def try_create_key(etcd: etcd3.MultiEndpointEtcd3Client, key: str) -> bool:
    """Try to create a key, and return whether the request succeeded. A request that is forwarded to
    a paused leader times out."""
    etcd.timeout = 1
    with suppress(exceptions.ConnectionFailedError, exceptions.ConnectionTimeoutError):
        etcd.put_if_not_exists(key, "")
        return True
    return False


def test_timed_out_write_reports_unknown_outcome(kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member, etcd3.client(member.host, member.port) as etcd:
        etcd.put("k", "1")
        member.pause()
        etcd.timeout = 0.2
        with pytest.raises(exceptions.ConnectionTimeoutError) as caught:
            etcd.put("k", "2")
        assert isinstance(caught.value.__cause__, OutcomeUnknown)


JOB_RUNS: SimpleQueue[str] = SimpleQueue()


def record_run(name: str) -> None:
    JOB_RUNS.put(name)


def test_apscheduler_builtin_etcd_job_store_works(
    store: MemberProcess,
    key: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One scheduler stores jobs, and another one runs them."""
    monkeypatch.setitem(sys.modules, "etcd3_jobs", sys.modules[__name__])

    def create_scheduler() -> BackgroundScheduler:
        jobs = EtcdJobStore(key, host="127.0.0.1", port=store.client_port, timeout=TIMEOUT_SECONDS)
        defaults = {"misfire_grace_time": None, "coalesce": True}
        return BackgroundScheduler(jobstores={"default": jobs}, job_defaults=defaults)

    first = create_scheduler()
    first.start(paused=True)
    first.add_job("etcd3_jobs:record_run", args=["once"], id="once")
    first.add_job("etcd3_jobs:record_run", "interval", ["often"], id="often", seconds=0.1)
    with pytest.raises(ConflictingIdError):
        first.add_job("etcd3_jobs:record_run", args=["again"], id="once")
    with pytest.raises(JobLookupError):
        first.remove_job("unknown")
    first.shutdown()

    second = create_scheduler()
    second.start()
    try:
        assert sorted(JOB_RUNS.get(timeout=TIMEOUT_SECONDS) for _ in range(4)) == [
            *["often"] * 3,
            "once",
        ]
        assert [job.id for job in second.get_jobs()] == ["often"]
        second.remove_all_jobs()
        assert second.get_job("often") is None
    finally:
        second.shutdown()
        while not JOB_RUNS.empty():
            JOB_RUNS.get()
