"""The client notices when revisions go back, and keeps the positions of quiet watches current."""

from __future__ import annotations

import asyncio
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.client_forms import ClientRunner
from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client, Restored
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.operations import watch as watch_operations
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.watch import WatchPositionTracker, has_reliable_progress
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import LEASES, RANGE, TXN
from kvorum.client.session import SharedConnectionState
from kvorum.client.settings import ClientSettings, parse_endpoint
from kvorum.testing import Member


@pytest.fixture
def client(member: Member, form: str) -> Iterator[ClientRunner]:
    with ClientRunner(form, member.endpoint, timeout=HANG_SECONDS) as client:
        client.call(client.db.put_many, [("key", "old")] + [("other", "")] * 10)
        yield client


def wipe(member: Member) -> None:
    member.kill()
    shutil.rmtree(member._directory / "data")
    member.restart()


def poll(client: ClientRunner, watch: Any) -> int:
    with pytest.raises(TimeoutError):
        client.call(watch.wait, 0.05)
    return int(watch.revision)


@pytest.mark.realtime
def test_watch_ends_after_restore(member: Member, client: ClientRunner) -> None:
    watch = client.db.watch("key")
    revision = poll(client, watch)
    wipe(member)
    for ended in (watch, watch, client.db.watch("key", after=revision)):
        with pytest.raises(Restored, match="gone back"):
            client.call(ended.wait, 30)


@pytest.mark.realtime
def test_holders_notice_a_restore_that_the_revision_hides(
    member: Member, client: ClientRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def restart(source: Path, target: Path) -> None:
        member.kill()
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(source, target)
        member.restart()

    async def open_when_allowed(self: WatchStream, deadline: float | None) -> None:
        await asyncio.to_thread(may_reconnect.wait, HANG_SECONDS)
        await reconnect(self, deadline)
        watched.add(self._key_range[0])

    data, backup = member._directory / "data", tmp_path / "backup"
    may_reconnect, reconnect = threading.Event(), WatchStream._reconnect
    watched: set[bytes] = set()
    may_reconnect.set()
    monkeypatch.setattr(WatchStream, "_reconnect", open_when_allowed)
    with Client(member.endpoint, timeout=HANG_SECONDS) as other:
        announcement = client.call(client.db.announce("service", "old", ttl=600).acquire)
        (first := other.lock("lock", ttl=600)).acquire()
        waiter = client.submit(client.db.lock("lock", ttl=600).acquire)
        wait_for(lambda: len(first.contenders()) == 2, "the waiter")
        restart(data, backup)
        first.release()
        lock = waiter.result(HANG_SECONDS)
        client.call(announcement.update, "new")
        wait_for(lambda: {b"service", lock.raw_key} <= watched, "the holders' watches")
        may_reconnect.clear()
        restart(backup, data)
        for _ in range(5):
            other.put("other", "", retry=True)
        may_reconnect.set()
        wait_for(lambda: not lock.held, "the loss of the lock")
        wait_for(lambda: other.get("service").text == "new", "the announcement")


@pytest.mark.realtime
def test_new_watch_works_after_restore(member: Member, client: ClientRunner) -> None:
    wipe(member)
    watch = client.db.watch("key")
    poll(client, watch)
    client.call(client.db.put, "key", "new")
    assert client.call(watch.wait, 30).entry.text == "new"


@pytest.mark.realtime
def test_mirror_reloads_after_restore(member: Member, client: ClientRunner) -> None:
    changes: list[Any] = []
    mirror = client.call(client.db.mirror(on_change=changes.append).acquire)
    wipe(member)
    client.call(client.db.put, "key", "new", retry=True)  # at the same revision as the old value
    client.call(mirror.wait, timeout=HANG_SECONDS)
    assert {key: entry.text for key, entry in mirror.items()} == {"key": "new"}
    assert {change.key: change.entry for change in changes} == {"other": None, **mirror}


def send(session: SharedConnectionState, method: Any, request: Any) -> Plan[Any]:
    plan = session.call(method, request, 1)
    next(plan)
    return plan


def respond(plan: Plan[Any], revision: int) -> None:
    with pytest.raises(StopIteration):
        plan.send(pb.RangeResponse(header=pb.ResponseHeader(revision=revision)).SerializeToString())


def test_only_linearizable_responses_show_a_restore() -> None:
    url = parse_endpoint("localhost", secure=False)
    session = SharedConnectionState(ClientSettings((url,), discover_endpoints=False))
    late, later, quick = (send(session, RANGE, pb.RangeRequest()) for _ in range(3))
    respond(quick, 100)
    respond(late, 90)
    respond(send(session, RANGE, pb.RangeRequest(serializable=True)), 90)
    respond(send(session, TXN, pb.TxnRequest()), 90)
    respond(send(session, LEASES, pb.LeaseLeasesRequest()), 90)
    assert session.timeline.revision == 100
    respond(send(session, RANGE, pb.RangeRequest()), 5)
    respond(later, 101)
    assert session.timeline.revision == 5


@pytest.mark.realtime
def test_quiet_watch_survives_compaction_and_restart(
    member: Member, client: ClientRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_operations, "PROGRESS_INTERVAL_SECONDS", 0.1)
    watch = client.db.watch("key")
    poll(client, watch)
    revision = max(client.call(client.db.put, "other", "") for _ in range(3))
    wait_for(lambda: poll(client, watch) == revision, "progress")
    member.compact()
    member.restart()
    client.call(client.db.put, "key", "new", retry=True)
    assert client.call(watch.wait, 30).entry.text == "new"


@pytest.mark.realtime
def test_position_advances_only_with_reliable_servers(db: Client) -> None:
    with db.watch("key") as watch:
        stream: Any = watch._source
        start, revision = watch.revision, db.put("other", "")
        db._transport.run(stream.should_request_progress())
        stream.request_progress()
        [(_, position)] = stream.read()
        is_old = db.cluster.status()[0].version in ("3.5.0", "3.5.1")
        assert position == start if is_old else position >= revision


@pytest.mark.parametrize(
    ("member_id", "version", "storage_version", "expected"),
    [
        (1, "3.4.30", "", False),
        (1, "3.4.31", "", True),
        (1, "3.5.12", "", False),
        (1, "3.5.13", "", True),
        (1, "3.10.0-rc.1", "", True),
        (2, "3.5.13", "", False),
        (2, "3.6.0", "3.5.0", False),
        (2, "3.7.0", "3.6.0", True),
    ],
)
def test_versions_with_reliable_progress(
    member_id: int, version: str, storage_version: str, expected: bool
) -> None:
    header = pb.ResponseHeader(member_id=member_id)
    status = pb.StatusResponse(header=header, version=version, storageVersion=storage_version)
    assert has_reliable_progress(status, 1) is expected


def test_start_revision_echoed_by_etcds_proxy_is_not_recorded() -> None:
    url = parse_endpoint("localhost", secure=False)
    session = SharedConnectionState(ClientSettings((url,), discover_endpoints=False))
    plan = WatchPositionTracker(SessionWithOptions(session), (b"key", b""), after=7).open_call()
    next(plan)
    created = pb.WatchResponse(header=pb.ResponseHeader(revision=8), created=True)
    with pytest.raises(StopIteration):
        plan.send((None, created.SerializeToString()))
    assert session.timeline.revision <= 7


@pytest.mark.realtime
def test_reload_does_not_start_after_the_timeout(member: Member, client: ClientRunner) -> None:
    leaders = client.db.leaders("election")
    assert client.call(leaders.wait, 30) is None
    wipe(member)
    client.call(client.db.put, "election/1", "new", ttl=600, retry=True)
    with pytest.raises(TimeoutError):
        client.call(leaders.wait, 0)
    assert client.call(leaders.wait, 0).text == "new"


@pytest.mark.realtime
def test_mirror_with_short_max_age_follows_other_keys(client: ClientRunner) -> None:
    mirror = client.call(client.db.mirror(prefix="key", max_age=0.1).acquire)
    # Only the checks of the mirror's age may ask for progress, as with old releases of etcd.
    mirror._cache.stream._has_reliable_progress = lambda: False
    revision = client.call(client.db.put, "other", "")
    wait_for(lambda: mirror.revision == revision, "progress")
