"""Deletes waiting tasks or jobs, unless a worker takes one first.

This needs no put, unlike `Once`, so it works in a full store. A late request has no effect, because
the entries have changed by then.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._toolkit.once import HistoryLost
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.mvccpb import Event
from kvorum.client import Delete, Entry, Error, OutcomeUnknown, TxnGuard
from kvorum.client.errors import RESTORED_MESSAGE, convert_error
from kvorum.client.namespace import key_to_bytes
from kvorum.client.operations import transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import RETRYABLE_TXN
from kvorum.client.txn_ops import Scan


def plan_removal(
    view: SessionWithOptions,
    entries: Sequence[Entry],
    read_at: int,
    also: Sequence[Delete],
    when: Sequence[TxnGuard] = (),
    prefix: str = "",
) -> Plan[bool]:
    """Delete entries that were read at a revision, or return False if one has changed. Workers
    write below ``prefix``. Any error except OutcomeUnknown means that nothing is deleted."""
    ops, guards = (*(Delete(one.key) for one in entries), *also), (*entries, *when)
    # If the server hangs, half of the time is left for another one.
    sender = view.replace(timeout=view.get_request_timeout() / 2)
    with suppress(OutcomeUnknown):
        return bool((yield from transactions.commit(sender, ops, guards, ())))
    try:
        key = entries[0].key
        reread = Scan(key, end=f"{key}\0")
        result = yield from transactions.commit(view, ops, guards, reread, method=RETRYABLE_TXN)
        if result or result.found:
            return bool(result)
        if result.revision <= read_at:
            raise HistoryLost(RESTORED_MESSAGE)
        return (yield from _was_removed(view, key, read_at, prefix))
    except Error as error:
        raise convert_error(error, OutcomeUnknown) from None


def _was_removed(view: SessionWithOptions, key: str, read_at: int, prefix: str) -> Plan[bool]:
    """Return whether a key's next change has only deleted keys. A worker's also writes one."""
    first = pb.WatchCreateRequest(key=view.namespace.to_server_key(key))
    revision = (yield from _read_next_change(view, first, read_at))[0].kv.mod_revision
    start = view.namespace.prefix + key_to_bytes(prefix)
    everything = pb.WatchCreateRequest(key=start, range_end=get_prefix_range_end(start))
    events = yield from _read_next_change(view, everything, revision - 1)
    return all(event.type == Event.DELETE for event in events)


def _read_next_change(
    view: SessionWithOptions, request: pb.WatchCreateRequest, after: int
) -> Plan[list[Event]]:
    request.start_revision = after + 1
    events = (yield from view.session.read_history(request, view.get_request_timeout())).events
    if not events:
        raise HistoryLost("cannot find out whether it was deleted: the history was compacted")
    return [one for one in events if one.kv.mod_revision == events[0].kv.mod_revision]
