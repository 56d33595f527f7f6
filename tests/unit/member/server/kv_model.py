"""A reference model of the key-value store that is simple enough to verify by inspection.

For each revision, the model keeps a dict of the live keys. It applies etcd's rules one at a time.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field

from kvorum._common import errors
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb

SAMPLE_KEYS = [b"a", b"a\0", b"ab", b"b", b"ba", b"c", b"c\xff", b"\0", b"\xff\xff"]
KeyValueMap = dict[bytes, mvccpb.KeyValue]


@dataclass
class KVModel:
    """The store's history: ``kvs_by_revision[rev]`` holds the live keys at revision ``rev``."""

    kvs_by_revision: dict[int, KeyValueMap] = field(default_factory=lambda: {1: {}})
    compact_revision: int = 0

    @property
    def rev(self) -> int:
        return max(self.kvs_by_revision)

    def put(self, rev: int, key: bytes, value: bytes, lease: int) -> None:
        pairs = self.kvs_by_revision.setdefault(rev, dict(self.kvs_by_revision[rev - 1]))
        old = pairs.get(key)
        pairs[key] = mvccpb.KeyValue(
            key=key,
            value=value,
            lease=lease,
            mod_revision=rev,
            create_revision=old.create_revision if old else rev,
            version=old.version + 1 if old else 1,
        )

    def delete(self, rev: int, key: bytes) -> None:
        self.kvs_by_revision.setdefault(rev, dict(self.kvs_by_revision[rev - 1])).pop(key)


def evaluate_range(
    model: KVModel, request: pb.RangeRequest
) -> pb.RangeResponse | type[errors.EtcdError]:
    """Return the expected response to a range request, or the expected error class."""
    if request.revision > model.rev:
        return errors.FutureRev
    if 0 < request.revision < model.compact_revision:
        return errors.Compacted
    live = model.kvs_by_revision[request.revision if request.revision > 0 else model.rev]
    kvs = [live[key] for key in sorted(live) if is_in_range(key, request)]
    count = len(kvs)
    if request.count_only:
        return pb.RangeResponse(count=count)
    ordered = request.sort_order != pb.RangeRequest.NONE
    if ordered and (request.sort_target, request.sort_order) == (
        pb.RangeRequest.KEY,
        pb.RangeRequest.ASCEND,
    ):
        ordered = False
    filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ]
    if request.limit > 0 and not ordered and not any(filters):
        # If no sort order is given, etcd applies the limit before sorting.
        kvs = kvs[: request.limit + 1]
    kvs = sort_kvs([kv for kv in kvs if matches_revision_filters(kv, request)], request)
    more = 0 < request.limit < len(kvs)
    if more:
        kvs = kvs[: request.limit]
    return pb.RangeResponse(
        kvs=[apply_keys_only(kv, request) for kv in kvs], more=more, count=count
    )


def is_in_range(key: bytes, request: pb.RangeRequest) -> bool:
    if not request.range_end:
        return key == request.key
    return key >= request.key and (request.range_end == b"\0" or key < request.range_end)


def matches_revision_filters(kv: mvccpb.KeyValue, request: pb.RangeRequest) -> bool:
    if request.min_mod_revision and kv.mod_revision < request.min_mod_revision:
        return False
    if request.max_mod_revision and kv.mod_revision > request.max_mod_revision:
        return False
    if request.min_create_revision and kv.create_revision < request.min_create_revision:
        return False
    return not (request.max_create_revision and kv.create_revision > request.max_create_revision)


def sort_kvs(kvs: list[mvccpb.KeyValue], request: pb.RangeRequest) -> list[mvccpb.KeyValue]:
    """Sort the key-value pairs as requested, using a stable insertion sort."""
    name = ("key", "version", "create_revision", "mod_revision", "value")[request.sort_target]
    out: list[mvccpb.KeyValue] = []
    for kv in kvs:
        position = len(out)
        while position and is_ordered_after(
            getattr(out[position - 1], name), getattr(kv, name), request
        ):
            position -= 1
        out.insert(position, kv)
    return out


def is_ordered_after(left: object, right: object, request: pb.RangeRequest) -> bool:
    if request.sort_order == pb.RangeRequest.DESCEND:
        return left < right
    return left > right


def apply_keys_only(kv: mvccpb.KeyValue, request: pb.RangeRequest) -> mvccpb.KeyValue:
    """Return a copy of ``kv`` without the fields that ``keys_only`` omits."""
    copy = mvccpb.KeyValue()
    copy.CopyFrom(kv)
    if request.keys_only:
        copy.ClearField("value")
    return copy


RANGE_ENDS = [b"", b"\0", *SAMPLE_KEYS, b"a\xff", b"d"]
SORT_ORDERS = [0, 0, 0, *pb.RangeRequest.SortOrder.values()]
SORT_TARGETS = [0, 0, 0, *pb.RangeRequest.SortTarget.values()]
RANGE_LIMITS = [0, 0, 0, -1, 1, 2, 3, 4, 100, 2**63 - 1]


def generate_range_request(rng: random.Random) -> pb.RangeRequest:
    """Generate a random range request.

    Most fields keep their defaults, so that each option is also tested in isolation.
    """

    def pick_revision() -> int:
        return rng.choice([0, 0, 0, 0, 0, rng.randrange(-2, 260)])

    return pb.RangeRequest(
        key=rng.choice([*SAMPLE_KEYS, b"aa", b"\xff"]),
        range_end=rng.choice(RANGE_ENDS),
        limit=rng.choice(RANGE_LIMITS),
        revision=pick_revision(),
        sort_order=rng.choice(SORT_ORDERS),
        sort_target=rng.choice(SORT_TARGETS),
        keys_only=rng.random() < 0.3,
        count_only=rng.random() < 0.1,
        min_mod_revision=pick_revision(),
        max_mod_revision=pick_revision(),
        min_create_revision=pick_revision(),
        max_create_revision=pick_revision(),
    )


# Transactions


class TxnRejectedError(Exception):
    """Raised when the whole transaction is rejected. The first argument is the class of the etcd
    error."""


HasLease = Callable[[int], bool]


def run_txn(model: KVModel, request: pb.TxnRequest, has_lease: HasLease) -> pb.TxnResponse:
    """Execute a transaction on the model. If the transaction is rejected, raise `TxnRejectedError`
    and leave the model unchanged."""
    plan = plan_txn(model, request)
    validate_plan(model, plan, has_lease)
    return _ModelTxnExecutor(model).run(plan)


@dataclass
class ModelTxnPlan:
    """The operations in the branch that a transaction takes. Each nested transaction has its own
    plan."""

    succeeded: bool
    steps: list[pb.RequestOp | ModelTxnPlan]


def plan_txn(model: KVModel, request: pb.TxnRequest) -> ModelTxnPlan:
    succeeded = all(evaluate_compare(model, compare) for compare in request.compare)
    return ModelTxnPlan(
        succeeded,
        [
            plan_txn(model, op.request_txn) if op.HasField("request_txn") else op
            for op in (request.success if succeeded else request.failure)
        ],
    )


def evaluate_compare(model: KVModel, compare: pb.Compare) -> bool:
    live = model.kvs_by_revision[model.rev]
    key_range = pb.RangeRequest(key=compare.key, range_end=compare.range_end)
    pairs = [kv for key, kv in live.items() if is_in_range(key, key_range)]
    if not pairs:
        if compare.target == pb.Compare.VALUE:
            return False
        pairs = [mvccpb.KeyValue()]
    return all(compare_kv(kv, compare) for kv in pairs)


def compare_kv(kv: mvccpb.KeyValue, compare: pb.Compare) -> bool:
    names = ("version", "create_revision", "mod_revision", "value", "lease")
    left = right = 0
    if compare.target in range(5):
        left = getattr(kv, names[compare.target])
        right = getattr(compare, names[compare.target])
    return {0: left == right, 1: left > right, 2: left < right, 3: left != right}.get(
        compare.result, True
    )


def validate_plan(model: KVModel, plan: ModelTxnPlan, has_lease: HasLease) -> None:
    for step in plan.steps:
        if isinstance(step, ModelTxnPlan):
            validate_plan(model, step, has_lease)
        elif step.HasField("request_range"):
            revision = step.request_range.revision
            if revision > model.rev:
                raise TxnRejectedError(errors.FutureRev)
            if revision != 0 and revision < (model.compact_revision or -1):
                raise TxnRejectedError(errors.Compacted)
        elif step.HasField("request_put"):
            put = step.request_put
            if put.lease and not has_lease(put.lease):
                raise TxnRejectedError(errors.LeaseNotFound)
            if (put.ignore_value or put.ignore_lease) and put.key not in model.kvs_by_revision[
                model.rev
            ]:
                raise TxnRejectedError(errors.KeyNotFound)


class _ModelTxnExecutor:
    def __init__(self, model: KVModel) -> None:
        self._model = model
        self._next_revision = model.rev + 1

    def run(self, plan: ModelTxnPlan) -> pb.TxnResponse:
        response = pb.TxnResponse(succeeded=plan.succeeded)
        for step in plan.steps:
            op_response = response.responses.add()
            if isinstance(step, ModelTxnPlan):
                op_response.response_txn.CopyFrom(self.run(step))
                op_response.response_txn.header.SetInParent()
            elif step.HasField("request_range"):
                range_response = evaluate_range(self._model, step.request_range)
                assert isinstance(range_response, pb.RangeResponse), range_response
                op_response.response_range.CopyFrom(range_response)
                op_response.response_range.header.revision = self._model.rev
            elif step.HasField("request_put"):
                self._put(step.request_put, op_response.response_put)
            else:
                self._delete(step.request_delete_range, op_response.response_delete_range)
        return response

    def _put(self, put: pb.PutRequest, response: pb.PutResponse) -> None:
        previous = self._model.kvs_by_revision[self._model.rev].get(put.key)
        value, lease = put.value, put.lease
        if previous is not None:
            value = previous.value if put.ignore_value else value
            lease = previous.lease if put.ignore_lease else lease
            if put.prev_kv:
                response.prev_kv.CopyFrom(previous)
        self._model.put(self._next_revision, put.key, value, lease)
        response.header.revision = self._next_revision

    def _delete(self, delete: pb.DeleteRangeRequest, response: pb.DeleteRangeResponse) -> None:
        key_range = pb.RangeRequest(key=delete.key, range_end=delete.range_end)
        live = self._model.kvs_by_revision[self._model.rev]
        deleted = [live[key] for key in sorted(live) if is_in_range(key, key_range)]
        for kv in deleted:
            self._model.delete(self._next_revision, kv.key)
        response.deleted = len(deleted)
        if delete.prev_kv:
            response.prev_kvs.extend(deleted)
        response.header.revision = self._model.rev
