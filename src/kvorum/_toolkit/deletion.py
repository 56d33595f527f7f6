"""Deletes the keys that exist when a call starts, and no others, however late a request arrives.

Each request requires that its keys were created no later than a revision that the call has read.
So it can be repeated, and it needs no put, which a full store would refuse.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Final, TypeAlias

from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._toolkit.once import Fence, HistoryLost
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable, convert_error
from kvorum.client.namespace import key_to_bytes, key_to_str
from kvorum.client.operations import transactions
from kvorum.client.operations.batches import Batches
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.transactions import TxnGuard
from kvorum.client.plan import Plan
from kvorum.client.results import CommitResult, Entry
from kvorum.client.rpc_methods import RETRYABLE_TXN
from kvorum.client.txn_ops import LESS, Condition, Delete, Get, Key, RangeCondition, Scan, TxnOp

_MAX_ATTEMPTS: Final = 3
"""To delete everything in one transaction, while others keep creating keys among these."""
_PAGE_KEYS: Final = 1000

Dependents: TypeAlias = Callable[[str, str], Sequence[Delete]]
"""Deletes what belongs to the keys from a start up to an end, such as their parts."""


def plan_deletion(
    view: SessionWithOptions,
    deletes: Sequence[Delete],
    when: Sequence[TxnGuard] = (),
    reads: Sequence[Get] = (),
    dependents: Dependents = lambda start, end: (),
    fence: Fence | None = None,
) -> Plan[CommitResult]:
    """Delete keys, and return what ``reads`` have found just before. The result is false if a
    condition in ``when`` is, which must then stay false, and must not be about these keys. A key's
    ``dependents`` are deleted in the same transaction as the key, whenever they were created.

    This is one transaction, unless others create keys among these in the meantime. If that is
    likely, pass a ``fence``: the first request then depends on that instead, and takes such keys
    along. Any error except OutcomeUnknown means that nothing was deleted, or will be.
    """
    first_key = _to_bounds(deletes[0])[0]
    probe = reads or (Scan("", 1, start=first_key, end=f"{first_key}\0"),)
    ops: tuple[TxnOp, ...] = (*reads, *_add_dependents(deletes, dependents))
    failure = None
    for _ in range(_MAX_ATTEMPTS):
        if not (state := (yield from transactions.commit(view, tuple(probe), when, probe))):
            return state
        conditions: list[TxnGuard] = [
            *when,
            *(_were_created_by(one, state.revision) for one in deletes),
        ]
        # If the server hangs, half of the time is left for another one.
        sender = view.replace(timeout=view.get_request_timeout() / 2)
        guards = [*when, *fence.list_conditions(state.revision)] if fence else conditions
        try:
            if result := (yield from transactions.commit(sender, ops, guards, ())):
                return result
        except (OutcomeUnknown, Unavailable) as error:
            failure = error
            break
    may_have_acted = isinstance(failure, OutcomeUnknown)
    try:
        if fence and may_have_acted:
            yield from fence.close(view, state.revision)
        if result := (yield from _commit_repeatedly(view, ops, conditions)):
            return result if result.deleted else state  # an earlier request may have done it
        may_have_acted = True
        for one in deletes:
            if not (yield from _delete_in_pages(view, one, state.revision, when, dependents)):
                raise HistoryLost("a condition has changed while keys were being deleted")
    except HistoryLost:
        raise
    except Error as error:
        raise convert_error(error, OutcomeUnknown) if may_have_acted else error from None
    return state


def _commit_repeatedly(
    view: SessionWithOptions, ops: Sequence[TxnOp], when: Sequence[TxnGuard]
) -> Plan[CommitResult]:
    return transactions.commit(view, tuple(ops), when, (), method=RETRYABLE_TXN)


def _delete_in_pages(
    view: SessionWithOptions,
    delete: Delete,
    revision: int,
    when: Sequence[TxnGuard],
    dependents: Dependents,
) -> Plan[bool]:
    """Delete the keys that were created by ``revision``. Return False if ``when`` is."""
    (start, end), limit = _to_bounds(delete), _PAGE_KEYS
    while True:
        scan = Scan("", limit, start=start, end=end)
        page = yield from transactions.commit(view, (scan,), when, ())
        if not page.found:
            return page.succeeded
        entries = list(page.found.values())
        if (yield from _delete_old_runs(view, entries, revision, when, dependents)):
            start, limit = f"{entries[-1].key}\0", min(2 * limit, _PAGE_KEYS)
        else:
            limit = max(len(entries) // 4, 1)  # a narrower range gets fewer new keys


def _delete_old_runs(
    view: SessionWithOptions,
    entries: list[Entry],
    revision: int,
    when: Sequence[TxnGuard],
    dependents: Dependents,
) -> Plan[bool]:
    """Delete the ranges between the newer keys. Return False if one of them has got a new key."""
    groups = groupby(entries, lambda entry: entry.create_revision <= revision)
    runs = (list(run) for is_old, run in groups if is_old)
    deletes = (Delete(start=run[0].key, end=f"{run[-1].key}\0") for run in runs)
    ops_per_item = 1 + len(dependents(entries[0].key, entries[-1].key))
    for batch in (batches := Batches(deletes, ops_per_item=ops_per_item, other_ops=len(when))):
        with batches.shrink_if_refused(batch):
            conditions = [*when, *(_were_created_by(one, revision) for one in batch)]
            ops = _add_dependents(batch, dependents)
            if not (yield from _commit_repeatedly(view, ops, conditions)):
                return False
    return True


def _add_dependents(deletes: Sequence[Delete], dependents: Dependents) -> list[Delete]:
    return [op for one in deletes for op in (one, *dependents(*_to_bounds(one)))]


def _were_created_by(delete: Delete, revision: int) -> Condition:
    if delete.key is not None:
        return Key(delete.key).create_revision < revision + 1
    return RangeCondition(*_to_bounds(delete), "create_revision", LESS, revision + 1)


def _to_bounds(delete: Delete) -> tuple[str, str]:
    if delete.key is not None:
        return Key(delete.key), f"{Key(delete.key)}\0"
    if delete.prefix is not None:
        return Key(delete.prefix), key_to_str(get_prefix_range_end(key_to_bytes(delete.prefix)))
    assert delete.start is not None
    assert isinstance(delete.end, str | bytes)
    return Key(delete.start), Key(delete.end)
