"""Tests that integrations start before their cluster, and that live settings survive a fork."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from queue import SimpleQueue
from typing import Any

import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery

from harness.polling import wait_for
from kvorum import AccessDenied, Client, Unavailable
from kvorum._common.status_codes import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client.blocking.transport import Transport
from kvorum.client.rpc_methods import TXN
from kvorum.integrations.apscheduler import KvorumJobStore
from kvorum.integrations.celery import Scheduler
from kvorum.integrations.settings import live
from kvorum.testing import Factory, Member

pytestmark = pytest.mark.slow


@pytest.fixture
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as started:
        yield started


@pytest.fixture
def db(member: Member) -> Iterator[Client]:
    with Client(member.endpoint, timeout=30) as client:
        yield client


def create_scheduler(db: Client, *job_ids: str) -> Any:
    store = KvorumJobStore(db, allow=["platform"])
    scheduler = BackgroundScheduler(jobstores={"default": store}, timezone="UTC")
    for job_id in job_ids:
        scheduler.add_job("platform:node", id=job_id, misfire_grace_time=None)
    return scheduler


def test_settings_and_beat_start_before_cluster(member: Member, db: Client) -> None:
    db.put("size", "1")
    member.kill()
    impatient, changes = db.with_options(timeout=1), SimpleQueue[int]()
    app = Celery(broker="memory://", set_as_current=False)
    app.conf.kvorum_url = impatient
    beat = Scheduler(app)
    beat.tick()
    with pytest.raises(Unavailable):
        live(impatient, "size", int).acquire()
    with live(impatient, "size", int, default=0, on_change=changes.put) as size:
        assert (size.value, size.loaded) == (0, False)
        member.restart()
        assert (changes.get(timeout=30), size.value, size.loaded) == (1, 1, True)
    wait_for(lambda: beat._leader_lock, "beat's leadership")
    beat.close()


def test_only_initial_jobs_wait_for_cluster(member: Member, db: Client) -> None:
    member.kill()
    scheduler = create_scheduler(db.with_options(timeout=1), "initial")
    scheduler.start(paused=True)
    with pytest.raises(Unavailable):
        scheduler.add_job("platform:node", id="later")
    member.restart()
    wait_for(lambda: [e.key for e in db.range()] == ["apscheduler/jobs/initial"], "the job")
    scheduler.resume()
    wait_for(lambda: not db.count(), "the job's run")
    scheduler.shutdown()


def test_start_is_short_if_instance_is_not_ready(
    member: Member, db: Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    db.revision()
    member.kill()
    monkeypatch.setattr(Client, "ready", False)
    scheduler, started_at = create_scheduler(db, "initial"), time.monotonic()
    scheduler.start()
    assert not live(db, "size", int, default=0).acquire().loaded
    scheduler.shutdown()
    assert time.monotonic() - started_at < 30  # the client's timeout
    assert "before the jobs ['initial'] were stored" in caplog.text


def test_initial_job_is_added_once_if_response_is_lost(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, has_lost = Transport._send, []

    def lose_response_and_connection(transport: Transport, request: Any) -> Any:
        if not has_lost:
            response = send(transport, request)
            if request.path != TXN.path:
                return response
            has_lost.append(True)
        raise RpcError(Code.UNAVAILABLE, "no response")

    monkeypatch.setattr(Transport, "_send", lose_response_and_connection)
    scheduler = create_scheduler(db.with_options(timeout=1), "first", "removed", "kept")
    scheduler.start(paused=True)
    monkeypatch.undo()
    assert db.delete("apscheduler/jobs/first")  # another scheduler has run it
    scheduler.remove_job("removed")
    scheduler.shutdown()
    assert [entry.key for entry in db.range(prefix="apscheduler/j")] == ["apscheduler/jobs/kept"]


def test_wrong_password_is_raised(member: Member, db: Client) -> None:
    db.auth.add_user("root", password="right")
    db.auth.grant_role("root", "root")
    db.auth.enable()
    with Client(f"etcd://root:wrong@{member.endpoint}?timeout=30") as client:
        with pytest.raises(AccessDenied):
            live(client, "size", int, default=0).acquire()
        with pytest.raises(AccessDenied):
            create_scheduler(client).start()


FORK_SCRIPT = """
import os, queue, signal, sys
from concurrent.futures import ThreadPoolExecutor
from kvorum import Client
from kvorum.integrations.settings import live

db, changes = Client(sys.argv[1], timeout=30), queue.SimpleQueue()
db.put("size", "1")
resource = live(db, "size", int, on_change=lambda _: changes.put(size.value))
size = resource.acquire()

def follow():
    db.put("size", "2")
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda _: (size.value, size.loaded), range(8))) == {(2, True)}
    db.put("size", "3")
    assert [changes.get(), changes.get()] == [2, 3]
    resource.release()
    with db.mirror() as mirror:
        mirror.wait(db.put("size", "4"))
    assert changes.empty()

def start_in_outage():
    Client.ready, db._view.session.get_wait_reason = False, lambda: "no cluster"
    assert (size.value, size.loaded) == (1, False)

for check in start_in_outage, follow:
    if not os.fork():
        signal.alarm(60)
        check()
        os._exit(0)
    assert os.wait()[1] == 0
assert [changes.get(timeout=30) for _ in range(3)] == [2, 3, 4]
db.close()
"""


def test_forked_process_follows_key(member: Member) -> None:
    command = [sys.executable, "-c", FORK_SCRIPT, member.endpoint]
    result = subprocess.run(command, capture_output=True, text=True, timeout=150, check=False)
    assert result.returncode == 0, result.stderr
    assert "not loaded yet" in result.stderr
