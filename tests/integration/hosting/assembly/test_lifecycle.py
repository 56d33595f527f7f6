"""Test how a member starts, stops, restarts and handles fatal errors."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from harness.async_grpc_client import GrpcChannel
from harness.async_runner import poll_until
from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    read_stream_message,
    run_embedded_member,
    run_member_with_config,
    start_member_and_client,
    to_grpc_status,
    txn_op,
    wait_for_stream_end,
)
from harness.grpc_client import (
    ALARM,
    COMPACT,
    DELETE_RANGE,
    HASH_KV,
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    LEASE_LEASES,
    LEASE_TTL,
    MEMBER_LIST,
    PUT,
    RANGE,
    STATUS,
    TXN,
    WATCH_PATH,
)
from harness.held_failpoint import hold_at_failpoint
from harness.polling import HANG_SECONDS
from kvorum._common import errors, failpoint
from kvorum._common.errors import Code
from kvorum._common.types import Index
from kvorum._member.api import listeners
from kvorum._member.backend import CommitError, CorruptIndexFileError, DatabaseLockedError
from kvorum._member.bootstrap.startup import BootState, bootstrap
from kvorum._member.config import ServerConfig, parse_urls
from kvorum._member.server.disk.aio_fsync import AioFileSyncer
from kvorum._member.server.errors import BadDataDirectoryError, StartError, UnusableDatabaseError
from kvorum._member.server.maintenance.attribute_publisher import AttributePublisher
from kvorum._member.server.server import Server
from kvorum._member.wal.errors import WALWriteError
from kvorum._wire.http2.core import RpcError
from kvorum._wire.http2.server import HttpResponse
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member

pytestmark = pytest.mark.realtime

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


def glob_files(directory: str, pattern: str) -> list[Path]:
    return list(Path(directory).glob(pattern))


# Restarts


@async_test
async def test_restart_preserves_all_state(tmp_path: Path) -> None:
    config = make_member_config(tmp_path, snapshot_count=50)
    async with run_member_with_config(config) as (member, client):
        await client.call(LEASE_GRANT, ID=7, TTL=1000)
        for number in range(300):
            await client.put(b"k%02d" % (number % 30), b"%d" % number, lease=7 * (number % 2))
            if number % 100 == 99:
                await commit_and_wait_for_snapshot(member)
        await client.call(DELETE_RANGE, key=b"k05", range_end=b"k10")
        await client.call(TXN, success=[txn_op("put", key=b"t1"), txn_op("put", key=b"t2")])
        await client.call(COMPACT, revision=200, physical=True)
        await client.call(ALARM, action=pb.AlarmRequest.ACTIVATE, memberID=5, alarm=pb.CORRUPT)
        before = await read_visible_state(client)
    for _ in range(2):
        async with run_member_with_config(config) as (_, client):
            assert await read_visible_state(client) == before
    assert len(glob_files(config.snap_dir, "*.snap")) >= 3


@async_test
async def test_corrupt_index_stops_member_and_is_rebuilt(tmp_path: Path) -> None:
    """Both reads and puts detect the corruption. The member then stops, and rebuilds the index the
    next time it starts."""
    config = make_member_config(tmp_path)
    index = Path(config.snap_dir) / "index.mdb"
    for rpc, version in ((RANGE, 2), (PUT, 5)):
        async with run_member_with_config(config) as (_, client):
            await client.put(b"key")
            await client.put(b"key")
            # Startup looks up the key of the last write, whose row then stays cached.
            revision = await client.put(b"last")
            await client.call(COMPACT, revision=revision, physical=True)  # flushes the index
        async with run_member_with_config(config) as (member, client):
            # Each start writes to the index. Overwriting the file meanwhile would undo that.
            await poll_until(lambda: member.server.state.store.index_manager._id_committed)
            data = index.read_bytes()
            assert b"key" + bytes(6) in data
            # An index this small is verified at startup, which would detect the corruption too
            # early. Corrupt it while the member is running instead.
            with index.open("r+b") as file:
                file.write(data.replace(b"key" + bytes(6), b"key" + bytes(5) + b"\1"))
            assert (await client.expect_error(rpc, key=b"key"))[0] is not Code.OK
            failure = await member.wait_fatal()
            assert isinstance(failure, CorruptIndexFileError)
            assert not index.exists()
        async with run_member_with_config(config) as (_, client):
            # The put failed, but it had already been written to the WAL, so it was applied during
            # the restart.
            assert (await client.call(RANGE, key=b"key")).kvs[0].version == version


@async_test
async def test_only_a_critical_task_stops_the_member(tmp_path: Path) -> None:
    fail = AsyncMock(side_effect=KeyError("injected"))
    async with run_member_with_config(make_member_config(tmp_path)) as (member, client):
        await member.server.tasks.spawn(fail())
        revision = await client.put(b"still served")
        member.server.maintenance.compactions.before_delete = fail
        with suppress(RpcError):
            await client.call(COMPACT, revision=revision)
        assert await member.wait_fatal() is fail.side_effect


async def commit_and_wait_for_snapshot(member: Member) -> None:
    """Commit the database, which triggers a snapshot, and wait until that snapshot is durable."""
    server, loop = member.server, asyncio.get_running_loop()
    await server.state.backend.commit()
    async with asyncio.timeout(HANG_SECONDS):
        # Drain the writer's queue four times: once for the snapshot file, once for its WAL record,
        # and once each for the steps that precede and follow them.
        for _ in range(4):
            done: asyncio.Future[Any] = loop.create_future()
            server.consensus.writer.submit(lambda: None, done.set_result)
            await done


async def read_visible_state(client: MemberClient) -> list[Any]:
    """Return all state that is visible to a client, except Raft terms and indexes."""
    old = await client.call(RANGE, **ALL_KEYS, revision=250)
    current = await client.call(RANGE, **ALL_KEYS)
    lease = await client.call(LEASE_TTL, ID=7, keys=True)
    hashes = [await client.call(HASH_KV, revision=r) for r in (0, 200, 222)]
    return [
        current.header.revision,
        list(current.kvs),
        list(old.kvs),
        await client.expect_error(RANGE, **ALL_KEYS, revision=199),
        [x.ID for x in (await client.call(LEASE_LEASES)).leases],
        (lease.grantedTTL, list(lease.keys)),
        list((await client.call(ALARM)).alarms),
        list((await client.call(MEMBER_LIST)).members),
        # Skip the hash at the compaction revision, which is only cached in memory.
        [hashes[0].hash, hashes[2].hash],
        (await client.call(STATUS)).storageVersion,
    ]


@async_test
async def test_acknowledged_writes_survive_stop_under_load(tmp_path: Path) -> None:
    config = make_member_config(tmp_path, unsafe_no_fsync=False)
    acknowledged: set[bytes] = set()

    async def write_keys(client: MemberClient, name: bytes) -> None:
        for number in range(10_000):
            key = b"%b%d" % (name, number)
            await client.put(key, bytes(100))
            acknowledged.add(key)

    member = Member(config)
    await member.start()
    clients = [MemberClient(config) for _ in range(4)]
    writers = [
        asyncio.ensure_future(write_keys(client, b"w%d-%d-" % (i, j)))
        for i, client in enumerate(clients)
        for j in range(8)
    ]
    async with asyncio.timeout(HANG_SECONDS):
        while len(acknowledged) < 500:
            await asyncio.wait(writers, timeout=0.01)
    await member.stop()
    results = await asyncio.gather(*writers, return_exceptions=True)
    assert all("UNAVAILABLE" in str(error) for error in results), results
    for client in clients:
        await client.close()
    async with run_member_with_config(config) as (_, client):
        response = await client.call(RANGE, **ALL_KEYS, keys_only=True)
        present = {kv.key for kv in response.kvs}
    assert acknowledged <= present
    # Each writer may have had one write that was applied but not acknowledged.
    assert len(present - acknowledged) <= len(writers)


@async_test
async def test_member_object_can_be_restarted(tmp_path: Path) -> None:
    member = Member(make_member_config(tmp_path))
    for round_ in range(3):
        await member.start()
        client = MemberClient(member.config)
        assert await client.put(b"k") == round_ + 2
        await client.close()
        await member.stop()
        await member.stop()  # a second stop is a no-op


# Stopping


@async_test
async def test_open_streams_end_when_member_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listeners, "DRAIN_TIMEOUT_SECONDS", 0.1)
    config = make_member_config(tmp_path)
    member, client = await start_member_and_client(config)
    watch, keep_alive = (
        await client.open_stream(WATCH_PATH),
        await client.open_stream(KEEP_ALIVE_PATH),
    )
    create = pb.WatchCreateRequest(**ALL_KEYS)
    await watch.send(pb.WatchRequest(create_request=create).SerializeToString())
    assert (await read_stream_message(watch, pb.WatchResponse)).created
    async with asyncio.timeout(HANG_SECONDS):
        await member.stop()
    for stream in (watch, keep_alive):
        assert (await wait_for_stream_end(stream))[0] is Code.UNAVAILABLE
    await client.close()


@async_test
async def test_pending_requests_fail_when_member_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a request's log entry cannot be written before the shutdown timeout, the request fails
    with "server stopped"."""
    monkeypatch.setattr(listeners, "DRAIN_TIMEOUT_SECONDS", 0.05)
    config = make_member_config(tmp_path)
    member, client = await start_member_and_client(config)
    await client.put(b"k")
    with hold_at_failpoint("walBeforeSync"):
        pending = [
            asyncio.ensure_future(client.expect_error(PUT, key=b"x%d" % i)) for i in range(5)
        ]
        pending.append(
            asyncio.ensure_future(client.expect_error(COMPACT, revision=2, physical=True))
        )
        # Once this read returns, the requests above have reached the server.
        await client.call(RANGE, key=b"k", serializable=True)
        stopped = asyncio.ensure_future(member.stop())
        responses = await asyncio.gather(*pending)
    await stopped
    assert responses[:5] == [to_grpc_status(errors.Stopped)] * 5
    assert responses[5][0] is Code.UNAVAILABLE
    await client.close()
    async with run_member_with_config(config) as (_, client):
        assert await client.put(b"after") >= 3


@async_test
async def test_stop_drains_in_flight_requests(tmp_path: Path) -> None:
    config = make_member_config(tmp_path)
    member, client = await start_member_and_client(config)
    await client.put(b"k")
    failpoint.enable("walBeforeSync", "1*sleep(100)")
    try:
        late = asyncio.ensure_future(client.put(b"late"))
        await client.call(RANGE, key=b"k", serializable=True)
        await member.stop()
        assert await late == 3
    finally:
        failpoint.disable("walBeforeSync")
    await client.close()


# Startup failures


async def assert_start_fails(config: ServerConfig, error_type: type[Exception]) -> str:
    """Check that startup fails, and return the error message.

    Startup is attempted twice, to check that the first attempt left nothing open.
    """
    messages = []
    for _ in range(2):
        with pytest.raises(error_type) as caught:
            await Member(config).start()
        messages.append(str(caught.value))
    assert messages[0] == messages[1]
    return messages[0]


@async_test
async def test_start_fails_if_address_is_in_use(tmp_path: Path) -> None:
    config = make_member_config(tmp_path)
    with socket.create_server(("127.0.0.1", config.listen_client_urls[0].port)):
        text = await assert_start_fails(config, StartError)
    assert text == f"listen {config.listen_client_urls[0]}: Address already in use"
    assert glob_files(config.data_dir, "*") == []  # the port is bound before any file is created
    async with run_member_with_config(config) as (_, client):
        assert await client.put(b"k") == 2


@async_test
async def test_start_fails_if_data_dir_is_unusable(tmp_path: Path) -> None:
    config = make_member_config(tmp_path, data_dir="/dev/null")
    assert "cannot create /dev/null" in await assert_start_fails(config, BadDataDirectoryError)
    await assert_port_is_free(config)


async def assert_port_is_free(config: ServerConfig) -> None:
    """Check that nothing is listening on the client port."""
    with socket.create_server(("127.0.0.1", config.listen_client_urls[0].port)):
        pass


@async_test
async def test_start_fails_if_data_dir_is_locked(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        await assert_start_fails(make_member_config(tmp_path), DatabaseLockedError)
        assert await client.put(b"k") == 2


@async_test
async def test_start_fails_with_advice_if_database_is_unreadable(tmp_path: Path) -> None:
    """The member finds the corrupt record late in startup, after it has opened the WAL and the
    database. It must close both, or it could not look for a repair."""
    config = make_member_config(tmp_path)
    async with run_member_with_config(config) as (member, client):
        await client.put(b"k")
        member.server.state.backend.put("lease", b"odd", b"\xff\xff")
    with pytest.raises(UnusableDatabaseError, match="restore a backup"):
        await Member(config).start()


@async_test
@pytest.mark.interpreted_only
async def test_start_fails_if_entry_cannot_be_replayed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error occurs during WAL replay, after the member has already started its threads."""
    config = make_member_config(tmp_path)
    async with run_member_with_config(config) as (member, client):
        await client.put(b"k")
        # Keep later writes out of the database, so that the next start has to replay them from the
        # WAL.
        monkeypatch.setattr(member.server.state.backend, "take_pending_writes", list)
        await client.put(b"replayed")

    def failing_put(*_: Any) -> None:
        raise RuntimeError("cannot be applied")

    with monkeypatch.context() as patch:
        patch.setattr("kvorum._member.mvcc.store.Store.put", failing_put)
        assert await assert_start_fails(config, RuntimeError) == "cannot be applied"
    async with run_member_with_config(config) as (_, client):
        assert await client.put(b"k") == 4


@async_test
async def test_lost_publish_request_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = AttributePublisher._propose_attributes
    lost = []

    def drop_first_publish(self: AttributePublisher) -> None:
        if lost:
            original(self)
        else:
            lost.append(self.name)
            self._on_publish_done(errors.Timeout.message)

    monkeypatch.setattr(AttributePublisher, "_propose_attributes", drop_first_publish)
    async with run_embedded_member(tmp_path) as (_, client):
        assert lost
        assert (await client.call(MEMBER_LIST)).members[0].name == "m"


# Fatal errors


@async_test
async def test_wal_sync_failure_stops_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test disables `AioFileSyncer`, so that the sync runs and fails in the WAL thread."""
    monkeypatch.setattr(AioFileSyncer, "open_if_supported", lambda loop: None)
    config = make_member_config(tmp_path, unsafe_no_fsync=False)
    member, client = await start_member_and_client(config)
    await client.put(b"before")

    def failing_sync(fd: int) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr("kvorum._member.wal.log.sync_data", failing_sync)
        pending = [
            asyncio.ensure_future(client.expect_error(PUT, key=b"k%d" % i)) for i in range(10)
        ]
        async with asyncio.timeout(HANG_SECONDS):
            failure = await member.wait_fatal()
        assert isinstance(failure, WALWriteError)
        assert "Input/output error" in str(failure)
        assert await asyncio.gather(*pending) == [to_grpc_status(errors.Stopped)] * 10
    for rpc in (PUT, DELETE_RANGE, RANGE):
        assert await client.expect_error(rpc, key=b"k") == to_grpc_status(errors.Stopped)
    await client.close()
    await member.stop()  # does not raise, because the failure was already reported
    async with run_member_with_config(config) as (_, client):
        assert (await client.call(RANGE, key=b"before")).count == 1


@async_test
async def test_database_write_failure_stops_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_member_config(tmp_path)
    member, client = await start_member_and_client(config)

    def failing_write(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    assert await client.put(b"k") == 2
    monkeypatch.setattr(member.server.state.backend.database, "write", failing_write)
    with suppress(RpcError):  # The member may fail before it sends the response.
        await client.put(b"l")
    async with asyncio.timeout(HANG_SECONDS):
        failure = await member.wait_fatal()
    assert isinstance(failure, CommitError)
    assert "No space left on device" in str(failure)
    assert await client.expect_error(PUT, key=b"x") == to_grpc_status(errors.Stopped)
    await client.close()
    await member.stop()
    await assert_port_is_free(config)
    async with run_member_with_config(config) as (_, client):
        assert (await client.call(RANGE, key=b"k")).count == 1


@async_test
async def test_stop_raises_if_final_commit_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_member_config(tmp_path, backend_batch_interval=60.0)
    member, client = await start_member_and_client(config)
    await client.put(b"k")
    await client.close()

    def failing_write(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(member.server.state.backend.database, "write", failing_write)
    with pytest.raises(CommitError, match="No space left on device"):
        await member.stop()
    await assert_port_is_free(config)
    async with run_member_with_config(config) as (_, client):  # the write is recovered from the WAL
        assert (await client.call(RANGE, key=b"k")).count == 1


@async_test
@pytest.mark.interpreted_only
async def test_exception_during_apply_stops_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_embedded_member(tmp_path) as (member, client):

        def failing_put(*_: Any) -> int:
            raise RuntimeError("a bug")

        monkeypatch.setattr(member.server.state.store, "put", failing_put)
        assert await client.expect_error(PUT, key=b"k") == to_grpc_status(errors.Stopped)
        async with asyncio.timeout(HANG_SECONDS):
            assert str(await member.wait_fatal()) == "a bug"


# Snapshots and database commits


@async_test
async def test_exception_in_peer_handler_does_not_stop_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing_handler(request: object) -> HttpResponse:
        raise RuntimeError("a bug")

    monkeypatch.setattr(Server, "get_peer_routes", lambda server: {"/members": failing_handler})
    config = make_member_config(tmp_path)
    async with run_member_with_config(config) as (member, client):
        assert await get_http_status(config.listen_peer_urls[0].port, "/members") == 500
        await client.put(b"k")
        assert not member.server.failure.done()


@async_test
async def test_snapshot_never_gets_ahead_of_committed_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Defragmentation can report a new file size while a commit is in progress. That report must
    not trigger a snapshot.

    Such a snapshot would be ahead of the database on disk, and a member refuses to start in that
    state.
    """
    async with run_embedded_member(tmp_path, backend_batch_interval=60.0) as (member, client):
        server, backend = member.server, member.server.state.backend
        seen: list[Index] = []
        monkeypatch.setattr(
            server.maintenance.snapshots,
            "on_backend_commit",
            lambda index, term, state: seen.append(index),
        )
        await client.put(b"a")
        await backend.commit()
        on_disk = server.consensus.applier.index
        assert seen == [on_disk]
        await backend._committer.pause()
        await client.put(b"b")
        pending = asyncio.ensure_future(backend.commit())
        await asyncio.sleep(0)
        backend._committer.resume()  # Let the commit begin.
        backend.observer.after_commit()
        assert seen == [on_disk]
        await pending
        assert seen == [on_disk, on_disk + 1]


@async_test
async def test_snapshots_limit_entries_loaded_on_restart(tmp_path: Path) -> None:
    # The long batch interval ensures that only the test triggers commits, and thus snapshots.
    config = make_member_config(
        tmp_path, snapshot_count=100, snapshot_catchup_entries=10, backend_batch_interval=60.0
    )
    async with run_member_with_config(config) as (member, client):
        for number in range(1000):
            await client.put(b"k%d" % (number % 10))
            if number % 250 == 249:
                await commit_and_wait_for_snapshot(member)
    async with run_member_with_config(config) as (member, client):
        storage = member.server.maintenance.snapshots.storage
        assert storage.last_index() > 1000
        # Up to `snapshot_count` entries follow the last snapshot.
        assert storage.last_index() - storage.first_index() <= 100
        assert (await client.call(RANGE, **ALL_KEYS)).count == 10


# Listeners


@async_test
async def test_two_members_in_one_process_are_independent(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path / "a") as (first, a):
        async with run_embedded_member(tmp_path / "b", name="other") as (second, b):
            assert first.server.id != second.server.id
            await asyncio.gather(*(a.put(b"k%d" % i) for i in range(100)))
            assert await b.put(b"k") == 2
            assert (await a.call(RANGE, **ALL_KEYS)).count == 100
            assert (await b.call(RANGE, **ALL_KEYS)).count == 1
            assert first.telemetry.mvcc.puts.read() == 100
            assert second.telemetry.mvcc.puts.read() == 1
        assert await a.put(b"k") == 102  # stopping the second member does not affect the first
        assert not first.server.failure.done()


@async_test
async def test_member_serves_on_unix_socket(tmp_path: Path) -> None:
    path = str(tmp_path / "s")
    config = make_member_config(tmp_path, listen_client_urls=parse_urls(f"unix://{path}"))
    for _ in range(2):  # the socket file from the first run must not block the second
        async with Member(config):
            channel = GrpcChannel("localhost", 0, path=path)
            message = await channel.unary(PUT.path, pb.PutRequest(key=b"k").SerializeToString())
            assert pb.PutResponse.FromString(message).header.revision >= 2
            await channel.close()


@async_test
async def test_only_new_member_accepts_peers_during_slow_bootstrap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The proxy in etcd's tests hangs if a new member refuses too many connections."""
    config = make_member_config(tmp_path)
    accepted: list[bool] = []

    async def slow_bootstrap(*arguments: Any) -> BootState:
        await asyncio.sleep(0.01)  # the member's timer is due first
        with socket.socket() as peer:
            accepted.append(peer.connect_ex(("127.0.0.1", config.listen_peer_urls[0].port)) == 0)
        return await bootstrap(*arguments)

    monkeypatch.setattr("kvorum._hosting.assembly.member.REFUSE_PEERS_SECONDS", 0)
    monkeypatch.setattr("kvorum._hosting.assembly.member.bootstrap", slow_bootstrap)
    for _ in range(2):  # the second start finds data
        async with run_member_with_config(config):
            pass
    assert accepted == [True, False]


async def get_http_status(port: int, path: str) -> int:
    """Return the status of a GET request, or 0 if there is no valid response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
    try:
        async with asyncio.timeout(HANG_SECONDS):
            line = await reader.readline()
    finally:
        writer.close()
    words = line.split()
    return int(words[1]) if len(words) > 1 and words[1].isdigit() else 0
