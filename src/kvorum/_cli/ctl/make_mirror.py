"""``make-mirror``, which copies keys to another cluster and keeps the copy up to date."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable, Iterator
from typing import Final

from kvorum._cli.ctl.async_helpers import ClusterConnections, run_with_connections
from kvorum._cli.ctl.connection import (
    TlsFlags,
    encode_arg,
    make_client_settings,
    require_args,
)
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._cli.framework.progress_bar import ProgressBar
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio.retry_tasks import run_plan_with_retries
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.namespace import RequestRange, key_to_bytes
from kvorum.client.operations.batches import MAX_BATCH_BYTES, Batches
from kvorum.client.operations.ranges import RangePaginator
from kvorum.client.operations.watch import PROGRESS_MARKER
from kvorum.client.results import Entry, WatchEvent
from kvorum.client.rpc_methods import IDEMPOTENT_TXN

_REPORT_INTERVAL_SECONDS: Final = 30.0


def run_make_mirror(invocation: Invocation) -> int:
    [endpoint] = require_args(invocation, 1, 1, "make-mirror takes one destination argument")
    if invocation["dest-prefix"] and invocation["no-dest-prefix"]:
        raise CommandError(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
            EXIT_BAD_ARGS,
        )
    settings = make_client_settings(
        invocation, [endpoint], TlsFlags.from_invocation(invocation, "dest-"), "dest-"
    )

    async def mirror_keys(source: ClusterConnections) -> int:
        destination = ClusterConnections(settings)
        mirror = ClusterMirror(invocation, source, destination)
        try:
            await mirror.run()
        finally:
            mirror.bar.close()
            await destination.transport.close()
        return 0

    return run_with_connections(invocation, mirror_keys)


class ClusterMirror:
    def __init__(
        self, invocation: Invocation, source: ClusterConnections, destination: ClusterConnections
    ) -> None:
        self.bar = ProgressBar("keys copied", "")
        self._source = source
        self._destination = destination
        self._prefix = encode_arg(invocation["prefix"])
        dest_prefix = encode_arg(invocation["dest-prefix"])
        self._dest_prefix = (
            dest_prefix if dest_prefix or invocation["no-dest-prefix"] else self._prefix
        )
        self._start_revision: int = invocation["rev"]
        self._max_txn_ops: int = invocation["max-txn-ops"] or 1

    async def run(self) -> None:
        """Copy all keys, then replay each change. This only returns by raising an error."""
        key_range = self._prefix or b"\0", get_prefix_range_end(self._prefix)
        after = (
            self._start_revision - 1
            if self._start_revision > 0
            else await self._copy_existing_keys(key_range)
        )
        watch = WatchStream(self._source.transport, self._source.view, key_range, after=after)
        report_task = asyncio.ensure_future(self._report_progress())
        try:
            while True:
                batch = [
                    change for change, _ in await watch.read() if change is not PROGRESS_MARKER
                ]
                await self._replay_changes(batch)
        finally:
            report_task.cancel()

    async def _copy_existing_keys(self, key_range: RequestRange) -> int:
        """Copy all keys as of one revision, and return that revision."""
        pages = RangePaginator(
            self._source.view, key_range, revision=None, limit=None, reverse=False
        )
        while not pages.is_done:
            entries = await self._source.transport.run(pages.fetch_page())
            await self._write_batches([[self._make_put_op(entry)] for entry in entries])
        return pages.revision

    async def _replay_changes(self, changes: list[WatchEvent]) -> None:
        """Replay changes. Changes from one transaction are replayed in one transaction."""
        revisions: dict[int, list[pb.RequestOp]] = {}
        for change in changes:
            op = (
                self._make_put_op(change.entry)
                if change.entry is not None
                else pb.RequestOp(
                    request_delete_range=pb.DeleteRangeRequest(key=self._to_dest_key(change.key))
                )
            )
            revisions.setdefault(change.revision, []).append(op)
        await self._write_batches(revisions.values())

    def _make_put_op(self, entry: Entry) -> pb.RequestOp:
        return pb.RequestOp(
            request_put=pb.PutRequest(key=self._to_dest_key(entry.key), value=entry.value)
        )

    def _to_dest_key(self, key: str) -> bytes:
        return self._dest_prefix + key_to_bytes(key)[len(self._prefix) :]

    async def _write_batches(self, groups: Iterable[list[pb.RequestOp]]) -> None:
        for ops in _join_groups(groups, self._max_txn_ops):
            batches = Batches(ops)
            batches.max_items = self._max_txn_ops
            for batch in batches:
                with batches.shrink_if_refused(batch):
                    await self._write_batch(batch)
            self.bar.advance(len(ops))

    async def _write_batch(self, ops: list[pb.RequestOp]) -> None:
        request = pb.TxnRequest(success=ops)
        # Retry until the server responds, because writing the same values twice is harmless.
        await run_plan_with_retries(
            self._destination.transport,
            lambda: self._destination.view.call(IDEMPOTENT_TXN, request),
            "the mirror",
        )

    async def _report_progress(self) -> None:
        while True:
            await asyncio.sleep(_REPORT_INTERVAL_SECONDS)
            # Like etcdctl, print the number of keys so far.
            sys.stdout.write(f"{self.bar.done}\n")
            sys.stdout.flush()


def _join_groups(
    groups: Iterable[list[pb.RequestOp]], max_ops: int
) -> Iterator[list[pb.RequestOp]]:
    """Join whole groups of writes as long as they fit into one transaction."""
    ops: list[pb.RequestOp] = []
    keys: set[bytes] = set()
    size = 0
    for group in groups:
        group_keys = {op.request_put.key or op.request_delete_range.key for op in group}
        group_size = sum(op.ByteSize() for op in group)
        # A transaction cannot write a key twice.
        fits = len(ops) + len(group) <= max_ops and size + group_size <= MAX_BATCH_BYTES
        if not (fits and keys.isdisjoint(group_keys)):
            yield ops
            ops, keys, size = [], set(), 0
        ops = ops + group
        keys |= group_keys
        size += group_size
    yield ops
