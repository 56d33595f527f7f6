"""Collects requests for the log, and keeps track of the callers that wait for responses.

All requests that arrive in one event loop iteration are proposed to Raft as one batch. A request
is forgotten once its response has been sent, when it times out, or when the member stops. The
memory budget limits how many requests can wait, because their calls count until then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, Protocol

from google.protobuf.message import DecodeError

from kvorum._common import errors
from kvorum._common.errors import ErrorReporter, EtcdError, status_for_exception
from kvorum._common.request_error_log import log_request_error
from kvorum._common.types import ANONYMOUS, Principal, Revision, Term
from kvorum._member.raft.codec import encode_conf_change
from kvorum._member.raft.types import NO_INDEX, NO_TERM, ConfChange, Entry, EntryType
from kvorum._member.server.consensus.request_codec import (
    RequestIdGenerator,
    decode_request,
    decode_request_fast,
    encode_request,
    encode_without_unknown_fields,
    is_auth_name_within_limit,
    wrap_for_old_etcd,
)
from kvorum._member.server.kv.request_parser import KINDS_BY_MESSAGE_TYPE, from_message
from kvorum._member.server.kv.request_types import KvRequest
from kvorum._member.server.kv.txn import DeferredResponse
from kvorum._wire.http2.server.call import ServerCall
from kvorum._wire.pb.varint import read_varint

CONF_CHANGE: Final = "conf_change"
"""The kind of a proposal that changes the cluster's members. Such a log entry has its own type, and
contains no InternalRaftRequest."""

MAX_FENCED_CLIENTS: Final = 10_000
"""The requests of a client that was fenced before this many others have long ended."""

_FENCED_MESSAGE: Final = "this process has closed the file that shows that it is alive"
_NORMAL: Final = EntryType.NORMAL


class Caller(Protocol):
    """The receiver of a response: a gRPC call, or a component of the server itself. Exactly one of
    `reply` and `fail` is called, once."""

    @property
    def principal(self) -> Principal: ...
    def reply(self, message: bytes, /) -> None: ...
    def fail(self, code: int, message: str, /) -> None: ...


def noop(*_: object) -> None:
    """Do nothing. This is the default for callbacks."""


def _ignore_alarms(kind: str, request: Any) -> type[EtcdError] | None:
    return None


class NullCaller:
    """A caller that ignores the response."""

    def __init__(self, principal: Principal = ANONYMOUS) -> None:
        self.principal = principal

    def reply(self, message: bytes) -> None:
        pass

    def fail(self, code: int, message: str) -> None:
        pass


NULL_CALLER: Final = NullCaller()


class CallbackCaller:
    """A caller that only needs to know whether its request succeeded. ``on_done`` is called with an
    empty string, or with the error message."""

    def __init__(self, on_done: Callable[[str], None], principal: Principal = ANONYMOUS) -> None:
        self.principal = principal
        self._on_done = on_done

    def reply(self, message: bytes) -> None:
        self._on_done("")

    def fail(self, code: int, message: str) -> None:
        self._on_done(message)


class AppliedButOverQuota:
    """The outcome of a request that has made the database larger than its quota. Every member has
    applied it, but as in etcd, the response is an error."""


OVER_QUOTA: Final = AppliedButOverQuota()

ProposalOutcome = bytes | DeferredResponse | type[EtcdError] | AppliedButOverQuota
"""The outcome of a request: the body of its reply, without the header; a reply that is still being
read in parts; or the error with which the request was refused."""


class Proposal:
    """One request on its way through the log.

    It stays attached to its log entry as ``Entry.local``, so that the member that proposed it does
    not have to decode it again. ``id`` is 0 if no client of this member is waiting for the
    response; even then, ``caller`` names the principal. If ``leader_only`` is set, only a leader
    may propose the request. Once the request has been applied, ``outcome`` is set, and ``revision``
    is the store's revision after it. ``ended_term`` is the term in which Raft received the request,
    once that term has ended, and 0 until then.
    """

    def __init__(
        self,
        request_id: int,
        kind: str,
        request: Any,
        caller: Caller,
        data: bytes,
        started_at: float,
    ) -> None:
        self.id = request_id
        self.kind = kind
        self.request = request
        self.caller = caller
        # Kept separately, because `SlowRequestLogger` wraps ``caller`` if it waits long.
        self.pinned_call: ServerCall | None = None
        self.data = data
        self.started_at = started_at
        self.leader_only = False
        self.ended_term = NO_TERM
        self.outcome: ProposalOutcome = b""
        self.revision = Revision(0)


class Proposer:
    """Collects proposals, and keeps track of those that wait for a response.

    ``wake`` is called when the first proposal of a batch arrives; the owner, `RaftNode`, then calls
    `take_batch`. ``clock`` returns seconds since any starting point. While ``apply_backlog_full``
    is set, requests are refused because too much of the log is waiting to be applied.

    ``conf_changes`` contains the proposed membership changes, which the owner takes one by one.
    ``forwarded`` contains the proposals that were sent to the leader, by the bytes of their
    entries. When such an entry comes back in the leader's log, its decoded request is found here.

    ``on_request_failed`` is called for each request that fails at this member, with its kind and
    the seconds that it has waited.

    The owner sets ``get_alarm_error`` to that of `StateMachine`, and ``wait_for_current_state`` to
    `LinearizableReadQueue.read`. Requests that an alarm forbids then stay out of the log.
    """

    def __init__(
        self,
        ids: RequestIdGenerator,
        *,
        max_request_bytes: int,
        clock: Callable[[], float],
        on_request_failed: Callable[[str, float], None] = noop,
    ) -> None:
        self.wake: Callable[[], None] = noop
        self.get_alarm_error: Callable[[str, Any], type[EtcdError] | None] = _ignore_alarms
        self.wait_for_current_state: Callable[[Callable[..., None], Any, Caller], None] = noop
        self.ids = ids
        self.pending: dict[int, Proposal] = {}
        self.conf_changes: list[Entry] = []
        self.forwarded: dict[bytes, Proposal] = {}
        self.failed = 0
        self.apply_backlog_full = False
        self.closed: type[EtcdError] | None = None
        self._on_request_failed = on_request_failed
        self._max_request_bytes = max_request_bytes
        self._clock = clock
        self._entries: list[Entry] = []
        self._fenced: dict[tuple[str, str], None] = {}

    def fence(self, metadata: tuple[str, str]) -> None:
        """Refuse all further requests with this field in their metadata. Those that were already
        proposed come before any later proposal in the log."""
        self._fenced[metadata] = None
        if len(self._fenced) > MAX_FENCED_CLIENTS:
            del self._fenced[next(iter(self._fenced))]

    def _is_fenced(self, caller: Caller) -> bool:
        if isinstance(caller, ServerCall):
            for field in caller.metadata:
                if field in self._fenced:
                    return True
        return False

    def propose(
        self,
        kind: str,
        request: Any,
        caller: Caller,
        *,
        leader_only: bool = False,
        has_waited: bool = False,
    ) -> None:
        """Encode a request, and add it to the next batch. Requests can only enter the log this way,
        so every request in it was encoded here.

        Args:
            kind: the name of the request's field in InternalRaftRequest, such as ``put``.
            request: the message, or a `KvRequest`.
            caller: receives the reply or the error, now or later.
            leader_only: if this member stops leading before Raft has received the request, the
                request fails instead of being forwarded to the next leader.
            has_waited: whether the request has already waited for the current state of the alarms.
        """
        pending = self.pending
        if self.apply_backlog_full or self.closed is not None:
            self._reject_request(caller)
            return
        if self._fenced and self._is_fenced(caller):
            caller.fail(errors.Code.FAILED_PRECONDITION, _FENCED_MESSAGE)
            return
        if not isinstance(request, KvRequest) and type(request) in KINDS_BY_MESSAGE_TYPE:
            request = from_message(request)
        # The module `request_codec` explains why a client's bytes are not simply passed on.
        if isinstance(request, KvRequest):
            message = request.encoded
        elif is_auth_name_within_limit(request):
            message = encode_without_unknown_fields(request)
        else:
            send_error(caller, errors.RequestTooLarge)
            return
        request_id, id_bytes = self.ids.next_with_varint()
        data = encode_request(kind, message, id_bytes, caller.principal)
        # As in etcd, the limit applies to the whole entry, including its header.
        if len(data) > self._max_request_bytes:
            send_error(caller, errors.RequestTooLarge)
            return
        alarm_error = self.get_alarm_error(kind, request)
        if alarm_error is not None:
            # A request that only a leader may propose must not wait for the next leader.
            if has_waited or leader_only:
                self._on_request_failed(kind, 0.0)
                send_error(caller, alarm_error)
            else:
                # Another member may have just told the client that the alarm is disarmed.
                self.wait_for_current_state(partial(self._propose_again, kind), request, caller)
            return
        if kind == "txn":
            wrapped = wrap_for_old_etcd(request)
            if wrapped is not None:
                data = encode_request(kind, wrapped, id_bytes, caller.principal)
        proposal = Proposal(request_id, kind, request, caller, data, self._clock())
        proposal.leader_only = leader_only
        pending[request_id] = proposal
        if isinstance(caller, ServerCall):
            proposal.pinned_call = caller
            caller.memory.pin()
        entries = self._entries
        if not entries:
            self.wake()
        entries.append(Entry(NO_TERM, NO_INDEX, _NORMAL, data, proposal))

    def _propose_again(self, kind: str, request: Any, caller: Caller) -> None:
        if _is_abandoned(caller):
            send_error(caller, errors.Timeout)
        else:
            self.propose(kind, request, caller, has_waited=True)

    def propose_conf_change(self, change: ConfChange, caller: Caller) -> None:
        """Propose a membership change. It gets a request id if it has none. The caller receives an
        empty reply, or the error."""
        if self.closed is not None:
            self._reject_request(caller)
            return
        change = change._replace(id=change.id or self.ids.next())
        assert change.id not in self.pending, change.id  # two callers would share one response
        kind, data = encode_conf_change(change)
        proposal = Proposal(change.id, CONF_CHANGE, change, caller, data, self._clock())
        self.pending[change.id] = proposal
        self.conf_changes.append(Entry(NO_TERM, NO_INDEX, kind, data, proposal))
        # Unlike `propose`, this always wakes the owner, because changes are rare and not part of
        # the batch.
        self.wake()

    def _reject_request(self, caller: Caller) -> None:
        self.failed += 1
        send_error(caller, self.closed or errors.RequestTooManyRequests)

    def take_batch(self) -> list[Entry]:
        """Return the entries that were collected since the last call, in the order of arrival."""
        entries = self._entries
        self._entries = []
        return entries

    def drop_abandoned(self) -> None:
        """Drop the queued requests whose calls have ended, as etcd does while it has no leader.
        Their clients have moved on, so a late Unlock, for example, could release a newer lock."""
        for entry in self._entries:
            proposal = entry.local
            assert isinstance(proposal, Proposal)
            call = proposal.pinned_call
            if _is_abandoned(proposal.caller if call is None else call):
                self._time_out_proposal(proposal, errors.Timeout)
        self._entries = self.filter_pending_entries(self._entries)

    def requeue_entries(self, entries: list[Entry]) -> None:
        """Return entries that Raft cannot accept now. They come first in the next batch. This does
        not wake the owner, which has to try again when something changes."""
        self._entries[:0] = entries

    def record_forwarded(self, entries: list[Entry]) -> None:
        """Remember entries that are sent to the leader, because they come back without their
        decoded requests."""
        for entry in entries:
            assert isinstance(entry.local, Proposal)
            # The bytes contain the request's id, so no other entry has the same bytes.
            self.forwarded[entry.data] = entry.local

    def decode_and_match_entry(self, data: bytes) -> Proposal:
        """Decode an entry of the log, or one that another member has proposed. If the request was
        made at this member, the result includes the waiting caller.

        Raises:
            ValueError, DecodeError: the same as `decode_request`.
        """
        if self.forwarded:
            forwarded = self.forwarded.pop(data, None)
            if forwarded is not None:
                return forwarded
        try:
            decoded = decode_request_fast(data)
        except DecodeError:
            # `decode_request` has a second parser, for entries that etcd's members may have logged.
            decoded = None
        if decoded is None:
            request_id, kind, request, principal = decode_request(data)
        else:
            kind, request, id_offset, principal = decoded
            # The id is only needed if a caller is waiting.
            request_id = read_varint(data, id_offset)[0] if self.pending else 0
        caller = NULL_CALLER if principal is ANONYMOUS else NullCaller(principal)
        pending = self.pending.get(request_id)
        # An id contains only 16 bits of the member's id, so another member may have used the same
        # one.
        if pending is None or pending.kind != kind:
            return Proposal(0, kind, request, caller, data, 0.0)
        # The leader has encoded the entry differently, so its bytes did not match the proposal.
        self.forwarded.pop(pending.data, None)
        if kind == "txn" and request.encoded == wrap_for_old_etcd(pending.request):
            request = pending.request  # the client expects a response without the wrapper
        return Proposal(request_id, kind, request, pending.caller, data, 0.0)

    def pop_pending(self, request_id: int) -> Proposal | None:
        """Return the proposal of a request that was applied, or None if no caller is waiting for
        it."""
        proposal = self.pending.pop(request_id, None)
        if proposal is not None and proposal.pinned_call is not None:
            proposal.pinned_call.memory.unpin()
        return proposal

    def on_leadership_lost(self) -> None:
        """Fail the requests that only a leader may propose, because this member is no longer the
        leader. From now on, proposals are forwarded to the new leader."""
        remaining = []
        for entry in self._entries:
            proposal = entry.local
            assert isinstance(proposal, Proposal)
            # For example, the revocation of an expired lease, which the new leader may have
            # renewed.
            if proposal.leader_only:
                self._fail_proposal(proposal, errors.LeaderChanged)
            else:
                remaining.append(entry)
        self._entries = remaining

    def on_term_ended(self, term: Term, queued: Iterable[Entry]) -> None:
        """Mark the requests that Raft received in ``term``. ``queued`` are the entries that the
        owner has taken, but not passed on. Doing this afterwards keeps it off the write path."""
        unsent = {entry.local for entry in (*self._entries, *self.conf_changes, *queued)}
        for proposal in self.pending.values():
            if not proposal.ended_term and proposal not in unsent:
                proposal.ended_term = term

    def fail_proposed_before(self, term: Term) -> None:
        """Fail the requests that Raft received before ``term``. They may still be applied."""
        for proposal in [p for p in self.pending.values() if NO_TERM < p.ended_term < term]:
            self._time_out_proposal(proposal, errors.TimeoutDueToLeaderFail)

    def _time_out_proposal(self, proposal: Proposal, error: type[EtcdError]) -> None:
        self.forwarded.pop(proposal.data, None)
        self.failed += 1
        self._fail_proposal(proposal, error)

    def expire(
        self, cutoff: float, classify_timeout: Callable[[float, bool], type[EtcdError]]
    ) -> None:
        """Fail the requests that were made before a given time. ``classify_timeout`` receives the
        time at which a request was made and whether it is still queued here, and returns its error.
        Requests that Raft has already accepted may still be applied; the others will not be."""
        expired = []
        for proposal in self.pending.values():
            # A dict keeps the order of insertion, so all remaining ones are newer.
            if proposal.started_at >= cutoff:
                break
            expired.append(proposal)
        if not expired:
            return
        unsent = {entry.local for entry in (*self._entries, *self.conf_changes)}
        for proposal in expired:
            error = classify_timeout(proposal.started_at, proposal in unsent)
            self._time_out_proposal(proposal, error)
            assert proposal.id not in self.pending, proposal.id
        self._entries = self.filter_pending_entries(self._entries)
        self.conf_changes = self.filter_pending_entries(self.conf_changes)

    def filter_pending_entries(self, entries: Iterable[Entry]) -> list[Entry]:
        """Return the entries that may still be proposed. After a caller has been told that its
        request failed, it must not be passed to Raft. For entries that other members have
        forwarded, this is unknown, so they are kept."""
        pending = self.pending
        return [
            entry
            for entry in entries
            if not isinstance(entry.local, Proposal) or entry.local.id in pending
        ]

    def close(self, error: type[EtcdError]) -> None:
        """Fail all waiting requests, and all future ones."""
        # This comes first, because a caller that fails below may immediately try again.
        self.closed = error
        self._entries.clear()
        self.conf_changes.clear()
        self.forwarded.clear()
        for proposal in list(self.pending.values()):
            self._fail_proposal(proposal, error)
        assert not self.pending, len(self.pending)

    def _fail_proposal(self, proposal: Proposal, error: type[EtcdError]) -> None:
        self.pop_pending(proposal.id)
        if proposal.kind != CONF_CHANGE:
            self._on_request_failed(proposal.kind, self._clock() - proposal.started_at)
        send_error(proposal.caller, error)


def _is_abandoned(caller: Caller) -> bool:
    """Whether nobody waits for the response any more."""
    return caller.done if isinstance(caller, ServerCall) else getattr(caller, "abandoned", False)


def send_error(caller: Caller, error: type[EtcdError] | EtcdError) -> None:
    """Send one of etcd's errors to a caller. If that raises an exception, only this call is
    affected."""
    try:
        caller.fail(error.code, error.message)
    except Exception as exc:
        abort_with_internal_error(caller, f"a reply: {error.message}", exc, log_request_error)


def abort_with_internal_error(
    caller: Caller, context: str, error: Exception, report_error: ErrorReporter
) -> None:
    """Report an exception that was raised while serving a caller, and end this call with an
    internal error."""
    report_error(context, error)
    try:
        caller.fail(*status_for_exception(error))
    except Exception as exc:
        report_error(context, exc)
