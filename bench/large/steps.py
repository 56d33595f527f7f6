"""The steps of ``--large`` and ``--cold``. Each step adds its figures to ``sample``."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable
from contextlib import closing
from typing import Final, NamedTuple

from bench.cluster import get_member_status
from bench.large import dataset
from bench.large.dataset import DELETED_PREFIX, PREFIX, write_pairs
from bench.large.machine import drop_page_cache
from bench.large.meters import measure, measure_beside_puts
from bench.large.store import TIMEOUT_SECONDS, LimitedMember, Store, wait_for
from bench.loadgen import grpc_client as api
from bench.loadgen.async_grpc_client import AsyncGrpcClient
from bench.loadgen.grpc_client import GrpcClient, RpcError, prefix_range_end
from bench.loadgen.http2_connection import BufferingResponseSink
from bench.loadgen.http2_frames import GRPC_PREFIX
from bench.loadgen.socket_loop import LoadError
from bench.round_metrics import RoundMetrics
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._wire.pb import etcdserverpb as pb

HASH_KV: Final = "/etcdserverpb.Maintenance/HashKV"
PUTS_AFTER_FILL: Final = 20_000
"""Both servers keep thousands of recent log entries in memory, and read them again when they start.
These small puts displace the large transactions."""
PUTS_BEFORE_CRASH: Final = 5_000
SMALL_VALUE_BYTES: Final = 256
WATCHED_REVISIONS: Final = 5_000
LISTED_KEYS: Final = 5_000
PAGE_KEYS: Final = 500
GETS: Final = 5_000
GETS_IN_FLIGHT: Final = 100
QUICK_DIVISOR: Final = 10
"""With ``--quick``, the numbers of small puts and the time after a defragmentation are divided by
this."""
AFTER_DEFRAGMENTATION_SECONDS: Final = 10
"""The puts continue after a defragmentation, because the old file is deleted then."""
SCRUB_INTERVAL_SECONDS: Final = 3
"""An overdue scrub starts one interval after the member."""
BACKUP_NAME: Final = "backup.db"


def _scale(store: Store, amount: int) -> int:
    return amount // QUICK_DIVISOR if store.settings.quick else amount


# Filling and restarting


def fill(store: Store, sample: RoundMetrics) -> None:
    """Fill a new store. In a kept store, only write again what earlier steps have used up."""
    if not store.is_cold:
        store.apply_limits(store.leader)
    store.start()
    store.wait_until_stable()
    if store.is_filled:
        _replenish(store)
    else:
        with measure(store, sample):
            write_pairs(store.leader.port, store.dataset.iter_pairs(range(store.dataset.objects)))
            _write_history(store)
        sample["cpu_seconds"] = sum(member.cpu_seconds() for member in store.members)
        _check_key_count(store)
        store.is_filled = True
    sample["keys"] = store.dataset.objects
    sample["database_mib"] = sum(store.leader.read_database_sizes().values())


def _replenish(store: Store) -> None:
    steps = {name.partition("-")[2] for name in store.settings.steps}
    if "delete" in steps and store.count_keys(DELETED_PREFIX) < len(store.dataset.deleted):
        write_pairs(store.leader.port, store.dataset.iter_pairs(store.dataset.deleted))
    if steps & {"compaction", "watch"} and not store.history_revision:
        _write_history(store)


def _write_history(store: Store) -> None:
    """Overwrite objects. The last ones get a revision each, for the watch to catch up on."""
    port, numbers = store.leader.port, store.dataset.overwritten
    write_pairs(port, store.dataset.iter_pairs(numbers[:-WATCHED_REVISIONS]))
    revision = store.get_revision() + 1
    write_pairs(port, store.dataset.iter_pairs(numbers[-WATCHED_REVISIONS:]), puts_per_txn=1)
    _put_small_keys(store, b"small/", _scale(store, PUTS_AFTER_FILL))
    store.history_revision = revision
    store.wait_until_stable()


def _put_small_keys(store: Store, prefix: bytes, count: int) -> None:
    pairs = ((prefix + b"%d" % n, dataset.make_value(SMALL_VALUE_BYTES)) for n in range(count))
    write_pairs(store.leader.port, pairs, puts_per_txn=1)


def _check_key_count(store: Store) -> None:
    if (count := store.count_keys(PREFIX)) != store.dataset.objects:
        raise LoadError(f"the store has {count} objects instead of {store.dataset.objects}")


def restart_after_crash(store: Store, sample: RoundMetrics) -> None:
    """Lost puts are a metric rather than an error, because etcd 3.5.0 to 3.5.2 lose some."""
    prefix, puts = b"crash/%d/" % store.get_revision(), _scale(store, PUTS_BEFORE_CRASH)
    _put_small_keys(store, prefix, puts)
    store.leader.kill()
    with measure(store, sample):
        store.start()
    sample["lost"] = puts - store.count_keys(prefix)


def restart_cold(store: Store, sample: RoundMetrics) -> None:
    # A follower that needed a snapshot during the fill scrubs it, which would slow the next steps.
    wait_for(lambda: not any(map(_has_unchecked_copy, store.members)), "the scrub of a snapshot")
    store.stop()
    drop_page_cache(store.root)
    for member in store.members:
        store.apply_limits(member)
    with measure(store, sample):
        store.start()


def _has_unchecked_copy(member: LimitedMember) -> bool:
    return DataDirManifest(member.data_dir / "member").data.is_copy


# Requests of clients


def list_pages(store: Store, sample: RoundMetrics) -> None:
    request = pb.RangeRequest(key=PREFIX, range_end=prefix_range_end(PREFIX), limit=PAGE_KEYS)
    with measure_beside_puts(store, sample):
        for _ in range(LISTED_KEYS // PAGE_KEYS):
            page = store.call(api.RANGE, request, pb.RangeResponse)
            if not page.more:
                break
            request.key = page.kvs[-1].key + b"\0"


def get_random_keys(store: Store, sample: RoundMetrics) -> None:
    with measure_beside_puts(store, sample):
        sample["failed"] = asyncio.run(_count_failed_gets(store))


async def _count_failed_gets(store: Store) -> int:
    client = await AsyncGrpcClient.connect(store.leader.port)
    slots = asyncio.Semaphore(GETS_IN_FLIGHT)

    async def has_failed() -> bool:
        request = pb.RangeRequest(key=dataset.pick_key(store.dataset.objects))
        try:
            async with slots:
                return not (await client.call(api.RANGE, request, pb.RangeResponse)).kvs
        except (RpcError, TimeoutError):
            return True

    with closing(client):
        return sum(await asyncio.gather(*(has_failed() for _ in range(GETS))))


class _EventCounter(BufferingResponseSink):
    def __init__(self) -> None:
        self.events = 0
        self._buffer = bytearray()

    def on_data(self, payload: bytes) -> None:
        self._buffer += payload
        while len(self._buffer) >= GRPC_PREFIX.size:
            end = GRPC_PREFIX.size + GRPC_PREFIX.unpack_from(self._buffer)[1]
            if len(self._buffer) < end:
                return
            response = pb.WatchResponse.FromString(bytes(self._buffer[GRPC_PREFIX.size : end]))
            del self._buffer[:end]
            if response.canceled:
                raise LoadError(f"the watch was canceled: {response}")
            self.events += len(response.events)


def watch_history(store: Store, sample: RoundMetrics) -> None:
    create = pb.WatchCreateRequest(key=PREFIX, range_end=prefix_range_end(PREFIX), prev_kv=True)
    create.start_revision = store.history_revision
    request = pb.WatchRequest(create_request=create).SerializeToString()
    counter, events = _EventCounter(), min(WATCHED_REVISIONS, len(store.dataset.overwritten))
    with measure_beside_puts(store, sample), closing(GrpcClient(store.leader.port)) as client:
        call = client.open_stream(api.WATCH, counter)
        client.channel.connection.send_message(call.stream, request)
        client.wait_until(
            lambda: counter.events >= events or bool(call.ended_at), api.WATCH, TIMEOUT_SECONDS
        )
        if counter.events < events:
            raise LoadError(f"the watch ended after {counter.events} events: {call.failure}")


def delete_prefix(store: Store, sample: RoundMetrics) -> None:
    request = pb.DeleteRangeRequest(key=DELETED_PREFIX, range_end=prefix_range_end(DELETED_PREFIX))
    with measure_beside_puts(store, sample):
        sample["keys"] = store.call(api.DELETE_RANGE, request, pb.DeleteRangeResponse).deleted


# Maintenance


def compact(store: Store, sample: RoundMetrics) -> None:
    request = pb.CompactionRequest(revision=store.get_revision(), physical=True)
    store.history_revision = 0
    with measure_beside_puts(store, sample):
        store.call(api.COMPACT, request, pb.CompactionResponse)


def hash_keys(store: Store, sample: RoundMetrics) -> None:
    with measure_beside_puts(store, sample):
        store.call(HASH_KV, pb.HashKVRequest(), pb.HashKVResponse)


class _DiscardingSink(BufferingResponseSink):
    def on_data(self, payload: bytes) -> None:
        """Ignore the data."""


def stream_snapshot(store: Store, sample: RoundMetrics) -> None:
    with measure_beside_puts(store, sample), closing(GrpcClient(store.leader.port)) as client:
        call = client.start_call(api.SNAPSHOT, pb.SnapshotRequest(), _DiscardingSink())
        client.wait_until(lambda: call.ended_at is not None, api.SNAPSHOT, TIMEOUT_SECONDS)
        if call.failure is not None:
            raise RpcError(call.failure)


def defragment(store: Store, sample: RoundMetrics) -> None:
    with measure_beside_puts(store, sample, linger=_scale(store, AFTER_DEFRAGMENTATION_SECONDS)):
        store.call(api.DEFRAGMENT, pb.DefragmentRequest(), pb.DefragmentResponse)
    sample["database_mib"] = sum(store.leader.read_database_sizes().values())


def scrub(store: Store, sample: RoundMetrics) -> None:
    """Restart a follower so that a scrub is due. All members take part in its hash comparison."""
    member = store.follower
    offset = member.log_path.stat().st_size
    _restart(member, (f"--self-check-interval={SCRUB_INTERVAL_SECONDS}s", "--log-level=info"))
    time.sleep(SCRUB_INTERVAL_SECONDS - 1)  # the other client needs some time to start
    with measure_beside_puts(store, sample, reader=member):
        reads = member.cgroups.count_reads()
        wait_for(lambda: _has_finished_scrub(member, offset), "the scrub")
        reads = member.cgroups.count_reads() - reads
    sample["reads_per_second"] = reads / sample["seconds"]
    _restart(member, ())


def _restart(member: LimitedMember, flags: tuple[str, ...]) -> None:
    member.stop()
    member.extra_flags = flags
    member.start()


def _has_finished_scrub(member: LimitedMember, log_offset: int) -> bool:
    member.raise_if_exited()
    with member.log_path.open("rb") as log:
        log.seek(log_offset)
        text = log.read()
    if b"could not finish the scrub" in text:
        raise LoadError(f"{member.name} could not finish the scrub")
    return b"finished the scrub" in text


def back_up(store: Store, sample: RoundMetrics) -> None:
    with measure_beside_puts(store, sample):
        _save_backup(store)
    if "large-restore" not in store.settings.steps:
        (store.root / BACKUP_NAME).unlink()


def _save_backup(store: Store) -> None:
    arguments = [f"--endpoints=127.0.0.1:{store.leader.port}", "snapshot", "save"]
    store.leader.run_tool("ctl", [*arguments, str(store.root / BACKUP_NAME)], is_limited=False)


def restore(store: Store, sample: RoundMetrics) -> None:
    member, backup = store.leader, store.root / BACKUP_NAME
    if not backup.exists():
        _save_backup(store)
    member.stop()
    store.is_filled = False
    shutil.rmtree(member.data_dir)
    if store.settings.memory_mib:
        drop_page_cache(store.root)  # the backup is cached outside of the memory limit
    with measure(store, sample):
        arguments = ["snapshot", "restore", str(backup), *_list_restore_flags(member)]
        member.run_tool("utl", arguments, is_limited=True)
    backup.unlink()
    sample["start_seconds"] = member.start()
    _check_key_count(store)
    store.is_filled = True


def _list_restore_flags(member: LimitedMember) -> list[str]:
    return [
        f"--name={member.name}",
        f"--data-dir={member.data_dir}",
        f"--initial-cluster={member.name}={member.peer_url}",
        f"--initial-advertise-peer-urls={member.peer_url}",
    ]


def add_member(store: Store, sample: RoundMetrics) -> None:
    with measure_beside_puts(store, sample):
        member_id, learner = store.add_learner()
    store.remove(member_id, learner)
    learner.stop_and_delete()


def replace_follower(store: Store, sample: RoundMetrics) -> None:
    old = store.follower
    old_id = get_member_status(old).header.member_id
    with measure_beside_puts(store, sample):
        store.remove(old_id, old)
        store.promote(*store.add_learner())
    old.stop_and_delete()  # not earlier, because a real member would have its own disk


class Step(NamedTuple):
    """The other steps depend on a step with ``is_required``, so it runs even if not selected."""

    name: str
    title: str
    run: Callable[[Store, RoundMetrics], None]
    is_required: bool = False
    needs_kvorum: bool = False


STEPS: Final = {
    "large": (
        Step("large-fill", "filling the store", fill, is_required=True),
        Step("large-crash", "restart after kill -9", restart_after_crash),
        Step("large-compaction", "compaction", compact),
        Step("large-hashkv", "hashkv", hash_keys),
        Step("large-snapshot", "snapshot", stream_snapshot),
        Step("large-defragmentation", "defragmentation", defragment),
        Step("large-cold-restart", "cold start", restart_cold),
        Step("large-backup", "backup", back_up),
        Step("large-restore", "restore", restore),
        Step("large-new-member", "new member", add_member),
    ),
    "cold": (
        Step("cold-fill", "filling the store without limits", fill, is_required=True),
        Step("cold-restart", "cold start", restart_cold, is_required=True),
        Step("cold-list", f"list of {LISTED_KEYS:,} keys", list_pages),
        Step("cold-gets", f"{GETS:,} gets of random keys", get_random_keys),
        Step("cold-watch", f"watch of {WATCHED_REVISIONS:,} old revisions", watch_history),
        Step("cold-compaction", "compaction", compact),
        Step("cold-scrub", "scrub", scrub, needs_kvorum=True),
        Step("cold-snapshot", "snapshot", stream_snapshot),
        Step("cold-defragmentation", "defragmentation", defragment),
        Step("cold-delete", "delete of 5% of the keys", delete_prefix),
        Step("cold-replacement", "replacement of a follower", replace_follower),
    ),
}
