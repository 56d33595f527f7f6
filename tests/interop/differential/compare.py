"""Are two servers' replies to one step the same? Normalised as little as possible.

Left out of every comparison: cluster id, member id and raft term in headers. Of unordered answers
(all leases, a lease's keys) the order. Of remaining lease times a few seconds.

Sorting: both releases sort with Go's unstable sort. Equal elements keep key order in up to 6
elements in 3.5 (Go 1.16), and in up to 12 in newer ones. So for an answer out of more pairs,
sorted by something else than the key, runs of equal elements are put into key order first; and of
the last run of an answer that the limit cut off, only the compared field counts.
"""

from __future__ import annotations

from itertools import groupby
from typing import Any, NamedTuple

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import mvccpb
from tests.harness.rpc import (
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
from tests.interop.differential import differences
from tests.interop.differential.differences import CompactionHashTracker
from tests.interop.differential.steps import RequestStep, StepKind
from tests.interop.differential.watches import WatchSession, WatchState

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
    """``upgrade``: turn an old reply into the new release's; ``max_stable``: see above."""

    upgrade: bool
    max_stable: int


class ResponseComparator:
    """Compares replies of an old (reference) and a new server.

    ``newer``: the new server follows 3.7, so the differences of that release apply.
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
            return old == differences.COMPACTED_ERROR and self.hashes.is_valid_reply(request, new)
        if step.path == RANGE.path and request is not None and request.key:
            return (
                differences.has_invalid_sort_order(request)
                and new == differences.INVALID_SORT_ERROR
            )
        return step.path == TXN.path and differences.is_txn_error_order_difference(
            request, old, new
        )

    def normalize_reply(
        self, step: RequestStep, reply: RpcResult, *, old_side: bool = False
    ) -> Any:
        """A form that is equal for equal answers."""
        if not reply.ok:
            prefixes = (
                text for text in differences.PARSE_ERROR_PREFIXES if reply.details.startswith(text)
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
                differences.add_hash_revision(step.parse_request(), response)
            self.hashes.record_hash(step.parse_request(), response)


def _matches_expected(reply: RpcResult, expected: RpcResult | None) -> bool:
    """A reply against the literal one the step carries, which has no header."""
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
        response.TTL = response.grantedTTL  # both ran for about as long


def _normalize_range_response(request: Any, response: Any, options: _NormalizationOptions) -> None:
    if options.upgrade:
        differences.drop_keys_only_leases(request, response)
    sort_field = _SORT_FIELDS.get(request.sort_target)
    hidden = sort_field == "value" and request.keys_only
    # What a limit cut off, or a sort by unseen values, can only be put right on both sides.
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
    """Sorted by values that are not shown: ties cannot be told, so compare as a set."""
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
    """What differs between the same watch stream on both servers; clears what was compared."""
    diffs = []
    records = [_filter_comparable_watches(session.records) for session in (old, new)]
    if len(records[0]) != len(records[1]):
        diffs.append(f"{len(records[0])} watches against {len(records[1])}")
    for number, (left, right) in enumerate(zip(*records, strict=False)):
        if left.events != right.events:
            diffs.append(
                f"watch {number} {left.request}: {_describe_first_difference(left.events, right.events)}"
            )
        if left.closed != right.closed:
            diffs.append(f"watch {number} {left.request}: {left.closed} against {right.closed}")
        left.events.clear()
        right.events.clear()
    faults = [f"{name}: {session.fault}" for name, session in (("old", old), ("new", new))]
    return diffs + [fault for fault in faults if not fault.endswith(": ")]


def _filter_comparable_watches(records: list[WatchState]) -> list[WatchState]:
    """Without negative starts, which only the newer server was asked for."""
    return [record for record in records if record.request.start_revision >= 0]


def _describe_first_difference(left: list[bytes], right: list[bytes]) -> str:
    for number, (left_event, right_event) in enumerate(zip(left, right, strict=False)):
        if left_event != right_event:
            return f"event {number}: {left_event!r} against {right_event!r}"
    return f"{len(left)} events against {len(right)}"
