"""Commits a transaction at most once, and finds out what became of it if the response is lost.

A request without a response may still be on its way. So each transaction requires that a key, the
*fence*, has not been written since a revision that the client has seen. Normally nobody writes it,
and that costs nothing. After a lost response, the client does write it, so that the request cannot
succeed any more. It then looks in the history for the *witness*, a put that only this transaction
makes, and sends the transaction again if there is none.
"""

from __future__ import annotations

from collections.abc import Sequence
from os import urandom
from time import monotonic
from typing import Final

from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import (
    RESTORED_MESSAGE,
    AccessDenied,
    Compacted,
    Error,
    OutcomeUnknown,
    QuotaExceeded,
    Unavailable,
    convert_error,
)
from kvorum.client.operations import kv, transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.transactions import TxnGuard
from kvorum.client.plan import Plan
from kvorum.client.results import CommitResult, Entry, StrOrBytes
from kvorum.client.rpc_methods import RANGE, RETRYABLE_TXN
from kvorum.client.txn_ops import Condition, Get, Key, Put, TxnOp

_MAX_REVISION_AGE_SECONDS: Final = 10.0
"""An older revision would mean more history to search, which may have been compacted."""


class HistoryLost(OutcomeUnknown):
    """Raised when nobody can find out any more whether a write has happened, for example because
    the history was compacted or the store was restored."""


class Fence:
    """The key that stops a feature's late requests. A role must be allowed to read all keys from
    there to the witnesses, and to write it, or else a lost response leaves the outcome unknown.

    Without a ``description``, the key is only written after a lost response, and stays. With one,
    a write requires it, and creates it first if necessary. Only such a fence may have a ``ttl`` or
    be deleted, because its absence stops late requests too.
    """

    def __init__(self, key: str, description: bytes = b"", ttl: int | None = None) -> None:
        assert description or ttl is None
        self.key = Key(key)
        self.put = Put(key, description, ttl=ttl)
        self._is_required = bool(description)

    def list_conditions(self, revision: int) -> list[Condition]:
        unchanged = self.key.mod_revision < revision + 1
        return [unchanged, self.key.value == self.put.value] if self._is_required else [unchanged]

    def is_missing(self, entry: Entry | None) -> bool:
        return self._is_required and (entry is None or entry.raw != self.put.value)

    def close(self, view: SessionWithOptions, revision: int, *reads: Get) -> Plan[CommitResult]:
        """Stop the requests that have the conditions for this revision. Raises Compacted if a
        restore has set the revision back, so that they could still succeed."""
        state = yield from transactions.commit(
            view, (self.put, *reads), (), (), method=RETRYABLE_TXN
        )
        if state.revision <= revision:
            raise Compacted(RESTORED_MESSAGE)
        return state

    def create(
        self, view: SessionWithOptions, when: Sequence[TxnGuard], otherwise: Sequence[Get]
    ) -> Plan[CommitResult | None]:
        """Return a result only if ``when`` is false, for example because of a later format."""
        try:
            result = yield from transactions.commit(
                view, (self.put,), when, otherwise, method=RETRYABLE_TXN
            )
        except AccessDenied:
            self._is_required = False  # this role cannot stop a late request anyway
            return None
        except OutcomeUnknown as error:
            raise convert_error(error, Unavailable) from None
        return None if result else result


class Once:
    """One transaction. If a condition in ``when`` is false, it does ``otherwise``, which may only
    read. It has one more operation than you pass, and two more conditions.

    ``witness`` is one of the ``ops``, whose key never has that value otherwise. Without one, the
    transaction overwrites the key ``FENCE-receipt``. A `Get` among the ``ops`` must follow the
    writes. After a lost response, one for a range finds nothing.
    """

    def __init__(
        self,
        fence: Fence,
        *ops: TxnOp,
        when: Sequence[TxnGuard] = (),
        otherwise: Sequence[Get] = (),
        witness: Put | None = None,
    ) -> None:
        if witness is None:
            witness = Put(f"{fence.key}-receipt", urandom(8).hex(), ttl=fence.put.ttl)
            ops = (witness, *ops)
        assert witness in ops
        self._fence, self._witness, self._ops = fence, witness, ops
        self._when, self._otherwise = when, (Get(fence.key), *otherwise)
        self._sent_after = 0
        """If a request's outcome is not known, a revision up to which it has had no effect."""

    def commit(self, view: SessionWithOptions) -> Plan[CommitResult]:
        """Return the result within the view's timeout. After a lost response, it has no count of
        deleted keys.

        Any error except OutcomeUnknown means that nothing was written, or will be. After that one,
        another call continues where this one has stopped. After HistoryLost, it starts over.
        """
        view = view.share_timeout()
        # If the server hangs, half of the time is left to find out what has happened.
        sender = view.replace(ends_at=monotonic() + view.get_request_timeout() / 2)
        while True:
            if self._sent_after and (result := (yield from self._settle(view))):
                return result
            try:
                if (result := (yield from self._attempt(sender, view))) is not None:
                    return result
            except HistoryLost:
                raise
            except (OutcomeUnknown, Unavailable):
                if sender is view and not (self._sent_after and _has_time(view)):
                    raise
                sender = view

    def _attempt(
        self, sender: SessionWithOptions, view: SessionWithOptions
    ) -> Plan[CommitResult | None]:
        """Return None if only the fence has stopped the transaction."""
        fence = self._fence
        seen = yield from _get_recent_revision(sender, fence.key)
        when = [*fence.list_conditions(seen), *self._when]
        self._sent_after = seen  # before the request, in case the caller is interrupted
        try:
            result = yield from transactions.commit(sender, self._ops, when, self._otherwise)
        except OutcomeUnknown:
            raise
        except QuotaExceeded:
            # The write that crosses the quota takes effect, and still raises this.
            if applied := (yield from self._settle(view, has_ended=True)):
                return applied
            raise
        except Error:
            self._sent_after = 0
            raise
        self._sent_after = 0
        if result:
            return result
        entry = result.found.pop(fence.key, None)
        if fence.is_missing(entry):
            return (yield from fence.create(sender, self._when, self._otherwise[1:]))
        return result if entry is None or entry.mod_revision <= seen else None

    def _settle(
        self, view: SessionWithOptions, *, has_ended: bool = False
    ) -> Plan[CommitResult | None]:
        """Return the result of the last request, or None if it has no effect. Unless it
        ``has_ended``, stop it first. Raises OutcomeUnknown."""
        try:
            if has_ended:
                state = yield from _read_key(view, self._witness.key)
                if state.revision < self._sent_after:
                    raise Compacted(RESTORED_MESSAGE)
            else:
                state = yield from self._fence.close(view, self._sent_after, Get(self._witness.key))
            revision = 0
            if state.found or not has_ended:
                revision = yield from self._find_witness(view, state)
            result = (yield from self._read_result(view, revision)) if revision else None
        except Compacted as error:
            self._sent_after = 0
            raise HistoryLost(f"cannot find out whether a write has happened: {error}") from None
        except Error as error:
            raise convert_error(error, OutcomeUnknown) from None
        self._sent_after = 0
        return result

    def _find_witness(self, view: SessionWithOptions, state: CommitResult) -> Plan[int]:
        """Return the revision at which the witness was written, or 0. ``state`` has its key."""
        key = view.namespace.to_server_key(self._witness.key)
        value = view.encode_value(self._witness.value)
        current = next(iter(state.found.values()), None)
        if current is not None:
            first, last, end_revision = key, key, current.mod_revision
        else:
            # A watch does not say when it has caught up, so it must also see the fence's write.
            first, last = sorted((key, view.namespace.to_server_key(self._fence.key)))
            end_revision = state.revision
        request = pb.WatchCreateRequest(
            key=first, range_end=last + b"\0", filters=[pb.WatchCreateRequest.NODELETE]
        )
        while self._sent_after < end_revision:
            request.start_revision = self._sent_after + 1
            response = yield from view.session.read_history(request, view.get_request_timeout())
            if response.compact_revision:
                if current is not None and current.raw == value:
                    return current.mod_revision
                raise Compacted("the history was compacted")
            for event in response.events:
                if event.kv.key == key and event.kv.value == value:
                    return event.kv.mod_revision
            if response.events:  # a long history may take several calls
                self._sent_after = response.events[-1].kv.mod_revision
        return 0

    def _read_result(self, view: SessionWithOptions, revision: int) -> Plan[CommitResult]:
        found = {}
        for key in (op.key for op in self._ops if isinstance(op, Get)):
            if key is not None and (entry := (yield from kv.get(view, key, None, revision))):
                found[entry.key] = entry
        return CommitResult(True, revision, found, 0)


def _read_key(view: SessionWithOptions, key: StrOrBytes) -> Plan[CommitResult]:
    """A full etcd 3.5 refuses every transaction, even one that only reads."""
    response = yield from view.call(RANGE, pb.RangeRequest(key=view.namespace.to_server_key(key)))
    found = {entry.key: entry for entry in view.to_entries(response.kvs)}
    return CommitResult(True, response.header.revision, found, 0)


def _has_time(view: SessionWithOptions) -> bool:
    return view.ends_at is None or monotonic() < view.ends_at


def _get_recent_revision(view: SessionWithOptions, key: str) -> Plan[int]:
    """Return a revision that the store has reached. The user must be allowed to read ``key``."""
    timeline = view.session.timeline
    if timeline.revision and monotonic() - timeline.confirmed_at < _MAX_REVISION_AGE_SECONDS:
        return timeline.revision
    return (yield from view.fetch_revision(view.namespace.to_server_key(key)))
