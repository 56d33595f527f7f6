"""Compare the responses that two servers return for a step, byte for byte.

Only these parts are left out, because they also differ between two etcd servers:

- the cluster ID, member ID and Raft term in headers;
- the order of all leases, and of a lease's keys, which etcd takes from a map;
- the time that a lease has used up;
- the text of a parse error after its prefix, which Go's protobuf library varies on purpose.

These differences are listed in docs/reference/differences.md:

- etcd's sort is stable only for up to 12 items. In larger results, each group of tied items is
  sorted by key before the comparison. If a limit cuts the last group, the servers may return
  different items from it, so only their sort values are compared.
- etcd 3.7 omits the leases from keys-only ranges. The comparison with 3.6 checks them.
- Two errors of 3.6 differ from 3.7's: it cannot parse a field with the wrong wire type, and in a
  transaction, it checks a put's key before its lease.
"""

from __future__ import annotations

import time
from itertools import groupby
from typing import Any

from harness.grpc_client import (
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    LEASE_LEASES,
    LEASE_TTL,
    METHODS_BY_PATH,
    RANGE,
    TXN,
    WATCH_PATH,
    RpcResult,
)
from kvorum._common import errors
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from tests.interop.differential.steps import RequestStep, StepKind
from tests.interop.differential.watch_checker import WatchSession

_MAX_STABLE_SORT = 12
_PARSE_ERROR_PREFIXES = (
    "grpc: error unmarshalling request: ",  # of unary methods
    "grpc: failed to unmarshal the received message: ",  # of streams
)
_SORT_FIELDS = {
    pb.RangeRequest.VERSION: "version",
    pb.RangeRequest.CREATE: "create_revision",
    pb.RangeRequest.MOD: "mod_revision",
    pb.RangeRequest.VALUE: "value",
}


class ResponseComparator:
    """Compares the responses of the reference server (old) and the server under test (new).

    ``reference`` is the release of etcd, such as ``(3, 6)``, or None if both servers are the same
    program.
    """

    def __init__(self, reference: tuple[int, int] | None = None) -> None:
        self._reference = reference
        self._started = time.monotonic()

    def is_equivalent(self, step: RequestStep, old: RpcResult, new: RpcResult) -> bool:
        if self._reference == (3, 6) and _is_error_of_3_6(step, old, new):
            return True
        return self.normalize_reply(step, old) == self.normalize_reply(step, new)

    def normalize_reply(self, step: RequestStep, reply: RpcResult) -> Any:
        """Convert ``reply`` to a canonical form, so that equivalent responses compare equal."""
        if not reply.ok:
            prefixes = (text for text in _PARSE_ERROR_PREFIXES if reply.details.startswith(text))
            return reply.code, next(prefixes, reply.details)
        message_type = get_response_type(step)
        if message_type is None or not reply.body:
            return reply.body
        response = message_type.FromString(reply.body)
        _clear_header_ids_and_term(response)
        if step.path == RANGE.path:
            self._normalize_range(step.parse_request(), response)
        elif step.path == TXN.path:
            self._normalize_txn(step.parse_request(), response)
        elif step.path == LEASE_LEASES.path:
            response.leases.sort(key=lambda lease: lease.ID)
        elif step.path == LEASE_TTL.path:
            response.keys.sort()
            if 0 <= response.grantedTTL - response.TTL <= time.monotonic() - self._started + 1:
                response.TTL = response.grantedTTL
        return response.SerializeToString(deterministic=True)

    def _normalize_range(self, request: Any, response: Any) -> None:
        if request.keys_only and self._reference == (3, 7):
            for kv in response.kvs:
                kv.lease = 0
        _normalize_ties(request, response)

    def _normalize_txn(self, request: Any, response: Any) -> None:
        ops = request.success if response.succeeded else request.failure
        for op, op_response in zip(ops, response.responses, strict=True):
            match op.WhichOneof("request"):
                case "request_range":
                    self._normalize_range(op.request_range, op_response.response_range)
                case "request_txn":
                    self._normalize_txn(op.request_txn, op_response.response_txn)


def _is_error_of_3_6(step: RequestStep, old: RpcResult, new: RpcResult) -> bool:
    """Return whether both servers rejected a request for which 3.7 has another error than 3.6."""
    if step.path == TXN.path and old.details == errors.KeyNotFound.message:
        return new.details == errors.LeaseNotFound.message
    return "wrong wireType" in old.details and new.details == errors.EmptyKey.message


def get_response_type(step: RequestStep) -> Any:
    if step.kind is StepKind.GRANT_REVOKE:
        return LEASE_GRANT.response
    if step.path == WATCH_PATH:
        return pb.WatchResponse
    if step.path == KEEP_ALIVE_PATH:
        return pb.LeaseKeepAliveResponse
    rpc = METHODS_BY_PATH.get(step.path)
    return None if rpc is None else rpc.response


def _clear_header_ids_and_term(response: Any) -> None:
    if response.HasField("header"):
        response.header.cluster_id = 0
        response.header.member_id = 0
        response.header.raft_term = 0


def _normalize_ties(request: Any, response: Any) -> None:
    sort_field = _SORT_FIELDS.get(request.sort_target)
    if sort_field is None or response.count <= _MAX_STABLE_SORT or not response.kvs:
        return
    if sort_field == "value" and request.keys_only:
        _normalize_keys_only_value_sort(response)
        return
    ordered: list[Any] = []
    for _, run in groupby(response.kvs, key=lambda kv: getattr(kv, sort_field)):
        ordered.extend(sorted(run, key=lambda kv: kv.key))
    if response.more:
        last = getattr(ordered[-1], sort_field)
        ordered = [
            kv if getattr(kv, sort_field) != last else _make_kv_with_field(sort_field, last)
            for kv in ordered
        ]
    _replace_kvs(response, ordered)


def _normalize_keys_only_value_sort(response: Any) -> None:
    """Discard the order of a keys-only result that is sorted by value.

    The response contains no values, so there is no way to tell which items are tied.
    """
    ordered = [] if response.more else sorted(response.kvs, key=lambda kv: kv.key)
    _replace_kvs(response, ordered)


def _make_kv_with_field(name: str, value: Any) -> Any:
    return mvccpb.KeyValue(**{name: value})


def _replace_kvs(response: Any, kvs: list[Any]) -> None:
    copies = [type(kv).FromString(kv.SerializeToString()) for kv in kvs]
    del response.kvs[:]
    response.kvs.extend(copies)


def diff_watch_sessions(old: WatchSession, new: WatchSession) -> list[str]:
    """Return the differences between the two servers' watch streams, and discard the events that
    have been compared."""
    diffs = []
    if len(old.records) != len(new.records):
        diffs.append(f"{len(old.records)} watches vs. {len(new.records)}")
    for number, (left, right) in enumerate(zip(old.records, new.records, strict=False)):
        if left.events != right.events:
            difference = _describe_first_difference(left.events, right.events)
            diffs.append(f"watch {number} {left.request}: {difference}")
        if left.closed != right.closed:
            diffs.append(f"watch {number} {left.request}: {left.closed} vs. {right.closed}")
        left.events.clear()
        right.events.clear()
    faults = [f"{name}: {session.fault}" for name, session in (("old", old), ("new", new))]
    return diffs + [fault for fault in faults if not fault.endswith(": ")]


def _describe_first_difference(left: list[bytes], right: list[bytes]) -> str:
    for number, (left_event, right_event) in enumerate(zip(left, right, strict=False)):
        if left_event != right_event:
            return f"event {number}: {left_event!r} vs. {right_event!r}"
    return f"{len(left)} events vs. {len(right)}"
