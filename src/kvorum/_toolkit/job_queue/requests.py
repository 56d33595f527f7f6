"""Reads a queue's keys without those of nested names, and replaces its jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvorum._toolkit.keys import Folder
from kvorum._toolkit.layouts.job_queue import QueueKeys, get_run
from kvorum.client import CommitResult, Entry, Get, TxnGuard, TxnOp
from kvorum.client.format_marker import refuse_if_later
from kvorum.client.operations import transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import RETRYABLE_TXN
from kvorum.client.txn_ops import Scan

PAGE_KEYS: Final = 200
_ANY_ID: Final = f"{0:016x}-{0:016x}-{0:08x}"


def read(view: SessionWithOptions, keys: QueueKeys, *ops: TxnOp) -> Plan[CommitResult]:
    """Raises InvalidRequest if a later release has taken over the queue."""
    result = yield from transactions.commit(
        view, ops, keys.format.missing, (), method=RETRYABLE_TXN
    )
    return refuse_if_later(result, f"the key {keys.format!r} of the queue {keys.name!r}")


def replace_job(
    view: SessionWithOptions,
    job: Entry,
    *ops: TxnOp,
    when: Sequence[TxnGuard] = (),
    otherwise: Sequence[Get] = (),
) -> Plan[CommitResult]:
    """Write or delete the job's key if it is unchanged, which only one request can do."""
    return transactions.commit(view, ops, (job, *when), otherwise, method=RETRYABLE_TXN)


def get_bounds(folder: Folder) -> tuple[str, str]:
    """Return the range of the leaves that start with a digit, unlike most nested names."""
    return f"{folder.prefix}0", f"{folder.prefix}:"


def scan(folder: Folder, limit: int = 0, start: str = "", *, with_values: bool = False) -> Scan:
    first, end = get_bounds(folder)
    return Scan(folder.prefix, limit, start=start or first, end=end, with_values=with_values)


def get_next_start(folder: Folder, key: str) -> str:
    """Return where to continue a scan after a key, without the rest of a nested name's folder."""
    directory = key.rpartition("/")[0]
    return f"{key}\0" if folder.owns(f"{directory}/{_ANY_ID}") else f"{directory}0"


def count_jobs(view: SessionWithOptions, keys: QueueKeys) -> Plan[int]:
    folders = keys.jobs, keys.delayed
    result = yield from read(view, keys, *(scan(folder, PAGE_KEYS) for folder in folders))
    total = 0
    for folder, in_range in zip(folders, result.counts, strict=True):
        page = [key for key in result.found if key.startswith(folder.prefix)]
        total += sum(map(folder.owns, page))
        if in_range > len(page):
            total += yield from _count_from(view, keys, folder, get_next_start(folder, page[-1]))
    return total


def _count_from(view: SessionWithOptions, keys: QueueKeys, folder: Folder, start: str) -> Plan[int]:
    """Let the server count each run of jobs, because a backlog is too long to list."""
    total = 0
    while page := list((yield from read(view, keys, scan(folder, PAGE_KEYS, start))).found):
        if first := next(filter(folder.owns, page), None):
            start = get_run(first) + "~"
            total += (yield from read(view, keys, Scan("", 1, start=first, end=start))).counts[0]
        else:
            start = get_next_start(folder, page[-1])
    return total
