"""Compare the responses that two servers return for a step, with as little normalization as
possible.

The comparison ignores the cluster ID, member ID and Raft term in headers, the order of unordered
lists (all leases, or a lease's keys), and small differences in a lease's remaining TTL.

Both etcd releases use Go's unstable sort. Items with equal sort values stay in key order only in
small results: up to 6 items in 3.5 (Go 1.16), and up to 12 in newer releases. In larger results,
each group of tied items is therefore sorted by key before the comparison. If the request's limit
truncated the result, the servers may have returned different items from the last group, so only the
sort values of that group are compared.
"""

from __future__ import annotations

from itertools import groupby
from typing import Any, NamedTuple

from kvorum.pb import etcdserverpb as pb
from kvorum.pb import mvccpb
from tests.harness.grpc_client import (
    HASH_KV,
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
from tests.interop.differential import known_differences
from tests.interop.differential.known_differences import CompactionHashTracker
from tests.interop.differential.steps import RequestStep, StepKind
from tests.interop.differential.watch_checker import WatchSession, WatchState

_MAX_STABLE_SORT_OLD = 6
_MAX_STABLE_SORT_NEW = 12
_TTL_TOLERANCE = 5
_SORT_FIELDS = {
    pb.RangeRequest.VERSION: "version",
    pb.RangeRequest.CREATE: "create_revision",
    pb.RangeRequest.MOD: "mod_revision",
    pb.RangeRequest.VALUE: "value",
}


class _NormalizationOptions(NamedTuple):
    """How to normalize a response.

    If ``upgrade`` is set, a response from etcd 3.5 is converted to its 3.7 equivalent.
    ``max_stable`` is the largest number of items for which the server's sort is stable.
    """

    upgrade: bool
    max_stable: int


class ResponseComparator:
    """Compares the responses of the reference server (old) and the server under test (new).

    If ``newer`` is set, the server under test behaves like etcd 3.7, so the comparison allows for
    the known differences between 3.5 and 3.7.
    """

    def __init__(self, *, newer: bool) -> None:
        self.newer = newer
        self.hashes = CompactionHashTracker()

    def is_equivalent(self, step: RequestStep, old: RpcResult, new: RpcResult) -> bool:
        if step.new_only:
            return not self.newer or _matches_expected(new, step.expected)
        if old.code != "FAULT" and self._is_known_difference(step, old, new):
            return True
        return self.normalize_reply(step, old, old_side=True) == self.normalize_reply(step, new)

    def _is_known_difference(self, step: RequestStep, old: RpcResult, new: RpcResult) -> bool:
        if not self.newer or step.kind is not StepKind.CALL:
            return False
        request = step.parse_request()
        if step.path == HASH_KV.path and request is not None:
            return old == known_differences.COMPACTED_ERROR and self.hashes.is_valid_reply(
                request, new
            )
        if step.path == RANGE.path and request is not None and request.key:
            return (
                known_differences.has_invalid_sort_order(request)
                and new == known_differences.INVALID_SORT_ERROR
            )
        return step.path == TXN.path and known_differences.is_txn_error_order_difference(
            request, old, new
        )

    def normalize_reply(
        self, step: RequestStep, reply: RpcResult, *, old_side: bool = False
    ) -> Any:
        """Convert ``reply`` to a canonical form, so that equivalent responses compare equal."""
        if not reply.ok:
            prefixes = (
                text
                for text in known_differences.PARSE_ERROR_PREFIXES
                if reply.details.startswith(text)
            )
            return reply.code, next(prefixes, reply.details)
        message_type = get_response_type(step)
        if message_type is None or not reply.body:
            return reply.body
        response = message_type.FromString(reply.body)
        _clear_header_ids_and_term(response)
        max_stable = _MAX_STABLE_SORT_OLD if old_side or not self.newer else _MAX_STABLE_SORT_NEW
        self._normalize_response(
            step, response, _NormalizationOptions(old_side and self.newer, max_stable)
        )
        return response.SerializeToString(deterministic=True)

    def _normalize_response(
        self, step: RequestStep, response: Any, options: _NormalizationOptions
    ) -> None:
        if step.path == RANGE.path:
            _normalize_range_response(step.parse_request(), response, options)
            self.hashes.record_key_count(step.parse_request(), response)
        elif step.path == TXN.path:
            _normalize_txn_response(step.parse_request(), response, options)
        elif step.path == LEASE_LEASES.path:
            ids = sorted(lease.ID for lease in response.leases)
            del response.leases[:]
            response.leases.extend(pb.LeaseStatus(ID=lease_id) for lease_id in ids)
        elif step.path == LEASE_TTL.path:
            _normalize_ttl_response(response)
        elif step.path == HASH_KV.path:
            if options.upgrade:
                known_differences.add_hash_revision(step.parse_request(), response)
            self.hashes.record_hash(step.parse_request(), response)


def _matches_expected(reply: RpcResult, expected: RpcResult | None) -> bool:
    """Return whether ``reply`` matches a step's expected reply, ignoring the header."""
    assert expected is not None
    if reply.ok and expected.ok:
        response = pb.WatchResponse.FromString(reply.body)
        response.ClearField("header")
        return response == pb.WatchResponse.FromString(expected.body)
    return reply.code == expected.code and reply.details.startswith(expected.details)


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


def _normalize_ttl_response(response: Any) -> None:
    keys = sorted(response.keys)
    del response.keys[:]
    response.keys.extend(keys)
    if 0 <= response.grantedTTL - response.TTL <= _TTL_TOLERANCE * 100:
        response.TTL = response.grantedTTL  # the elapsed time differs slightly between servers


def _normalize_range_response(request: Any, response: Any, options: _NormalizationOptions) -> None:
    sort_field = _SORT_FIELDS.get(request.sort_target)
    hidden = sort_field == "value" and request.keys_only
    # Normalization discards information if the result is truncated, or if it is keys-only and
    # sorted by value. In those cases, use the same size threshold for both servers, so that either
    # both responses are normalized or neither is.
    max_stable = _MAX_STABLE_SORT_OLD if response.more or hidden else options.max_stable
    if sort_field is None or response.count <= max_stable or not response.kvs:
        return
    if hidden:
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


def _normalize_txn_response(request: Any, response: Any, options: _NormalizationOptions) -> None:
    ops = request.success if response.succeeded else request.failure
    for op, op_response in zip(ops, response.responses, strict=True):
        match op.WhichOneof("request"):
            case "request_range":
                _normalize_range_response(op.request_range, op_response.response_range, options)
            case "request_txn":
                _normalize_txn_response(op.request_txn, op_response.response_txn, options)


def diff_watch_sessions(old: WatchSession, new: WatchSession) -> list[str]:
    """Return the differences between the two servers' watch streams, and discard the events that
    have been compared."""
    diffs = []
    records = [_filter_comparable_watches(session.records) for session in (old, new)]
    if len(records[0]) != len(records[1]):
        diffs.append(f"{len(records[0])} watches vs. {len(records[1])}")
    for number, (left, right) in enumerate(zip(*records, strict=False)):
        if left.events != right.events:
            difference = _describe_first_difference(left.events, right.events)
            diffs.append(f"watch {number} {left.request}: {difference}")
        if left.closed != right.closed:
            diffs.append(f"watch {number} {left.request}: {left.closed} vs. {right.closed}")
        left.events.clear()
        right.events.clear()
    faults = [f"{name}: {session.fault}" for name, session in (("old", old), ("new", new))]
    return diffs + [fault for fault in faults if not fault.endswith(": ")]


def _filter_comparable_watches(records: list[WatchState]) -> list[WatchState]:
    """Drop watches that have a negative start revision, because they are only requested from the
    newer server."""
    return [record for record in records if record.request.start_revision >= 0]


def _describe_first_difference(left: list[bytes], right: list[bytes]) -> str:
    for number, (left_event, right_event) in enumerate(zip(left, right, strict=False)):
        if left_event != right_event:
            return f"event {number}: {left_event!r} vs. {right_event!r}"
    return f"{len(left)} events vs. {len(right)}"
