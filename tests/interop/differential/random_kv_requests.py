"""Generators for random Range, Put, DeleteRange and Txn requests. They cover every request
option."""

from __future__ import annotations

from typing import Any

from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.differential.store_model import StoreModel

MAX_TXN_OPS = 128


def make_range_request(model: StoreModel, *, in_txn: bool = False) -> Any:
    key = b"" if model.percent_chance(1) else model.pick_key()
    request = pb.RangeRequest(key=key, range_end=model.pick_range_end(key))
    if model.percent_chance(20):
        request.key, request.range_end = b"\0", b"\0"
    if model.percent_chance(35):
        request.limit = model.rng.choice([1, 1, 2, 3, 5, 8, 13, 30, 1000, -1, (1 << 63) - 1])
    if model.percent_chance(6 if in_txn else 40):
        request.revision = model.pick_any_revision()
    if model.percent_chance(45):
        request.sort_order = model.rng.choice([0, 1, 2])
        request.sort_target = model.rng.choice([0, 1, 2, 3, 4])
    request.serializable = model.percent_chance(30)
    request.keys_only = model.percent_chance(12)
    request.count_only = model.percent_chance(10)
    if model.percent_chance(15):
        _add_revision_filters(model, request)
    return request


def _add_revision_filters(model: StoreModel, request: Any) -> None:
    for name in ("min_mod", "max_mod", "min_create", "max_create"):
        if model.percent_chance(40):
            value = model.rng.choice(
                [
                    model.pick_readable_revision(),
                    model.pick_readable_revision(),
                    model.revision + 9,
                    -3,
                ]
            )
            setattr(request, f"{name}_revision", value)


def make_put_request(model: StoreModel, key: bytes | None = None, *, in_txn: bool = False) -> Any:
    request = pb.PutRequest(key=model.pick_key() if key is None else key, value=model.pick_value())
    request.lease = model.pick_lease_for_put()
    request.prev_kv = model.percent_chance(25)
    if model.percent_chance(4 if in_txn else 10):
        request.ignore_value = model.percent_chance(50)
        request.ignore_lease = model.percent_chance(50)
        if model.percent_chance(85):
            _clear_ignored_put_fields(request)
    if in_txn and model.percent_chance(70):
        request.lease = 0
    return request


def _clear_ignored_put_fields(request: Any) -> None:
    if request.ignore_value:
        request.value = b""
    if request.ignore_lease:
        request.lease = 0


def make_delete_request(model: StoreModel, key: bytes | None = None) -> Any:
    key = model.pick_key() if key is None else key
    end = model.pick_range_end(key) if model.percent_chance(30) else b""
    return pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=model.percent_chance(40))


def make_txn_request(model: StoreModel) -> Any:
    """Return a random transaction with up to two levels of nesting.

    Transactions that would crash etcd are never generated.
    """
    if model.percent_chance(1.5):
        return _make_txn_at_op_limit(model)
    txn = _make_nested_txn(model, depth=0, used_keys=None if model.percent_chance(12) else set())
    _clear_flags_that_crash_etcd(txn)
    return txn


def _make_nested_txn(model: StoreModel, depth: int, used_keys: set[bytes] | None) -> Any:
    """Return a random transaction that does not write to any key in ``used_keys``.

    If ``used_keys`` is None, the transaction may write to the same key more than once.
    """
    txn = pb.TxnRequest(
        compare=[make_txn_compare(model) for _ in range(model.rng.choice([0, 1, 1, 2, 3]))]
    )
    for branch in (txn.success, txn.failure):
        for _ in range(model.rng.choice([0, 1, 1, 2, 3, 4])):
            branch.append(_make_txn_op(model, depth, used_keys))
    return txn


def _make_txn_op(model: StoreModel, depth: int, used_keys: set[bytes] | None) -> Any:
    roll = model.rng.random()
    if roll < 0.01:
        return pb.RequestOp()
    if roll < 0.30:
        return pb.RequestOp(request_range=make_range_request(model, in_txn=True))
    if roll < 0.42 and depth < 2:
        return pb.RequestOp(request_txn=_make_nested_txn(model, depth + 1, used_keys))
    key = _pick_unused_key(model, used_keys)
    if roll < 0.85:
        return pb.RequestOp(request_put=make_put_request(model, key, in_txn=True))
    delete = make_delete_request(model, key)
    if used_keys is not None:
        delete.range_end = b""
    return pb.RequestOp(request_delete_range=delete)


def _pick_unused_key(model: StoreModel, used_keys: set[bytes] | None) -> bytes:
    key = model.pick_key()
    if used_keys is None:
        return b"" if model.percent_chance(3) else key
    for _ in range(20):
        if key not in used_keys:
            break
        key = model.pick_key()
    used_keys.add(key)
    return key


def _make_txn_at_op_limit(model: StoreModel) -> Any:
    """Return a flat or nested transaction that is at or just over the operation limit."""
    count = model.rng.choice([MAX_TXN_OPS, MAX_TXN_OPS + 1])
    ops = [pb.RequestOp(request_put=pb.PutRequest(key=b"crowd%03d" % n)) for n in range(count)]
    match model.rng.randrange(3):
        case 0:
            return pb.TxnRequest(success=ops)
        case 1:
            comparison = make_txn_compare(model)
            comparison.ClearField("range_end")  # Kvorum limits how much a transaction compares
            return pb.TxnRequest(compare=[comparison] * count, failure=ops[:1])
        case _:
            inner = pb.RequestOp(request_txn=pb.TxnRequest(success=ops[:40]))
            return pb.TxnRequest(success=[*ops[40:], inner])


_COMPARE_FIELDS = ["version", "create_revision", "mod_revision", "value", "lease"]


def make_txn_compare(model: StoreModel) -> Any:
    key = b"" if model.percent_chance(0.5) else model.pick_key()
    comparison = pb.Compare(key=key, result=model.rng.choice([0, 0, 1, 2, 3]))
    comparison.target = model.rng.randrange(5)
    if model.percent_chance(2):
        comparison.target = model.rng.choice([17, -2])
    if model.percent_chance(2):
        comparison.result = model.rng.choice([9, -1])
    if model.percent_chance(20):
        comparison.range_end = model.pick_range_end(key)
    if model.percent_chance(94):
        _set_compare_operand(model, comparison, key)
    return comparison


def _set_compare_operand(model: StoreModel, comparison: Any, key: bytes) -> None:
    """Set the value that the comparison tests against.

    Usually, the value is close to the key's actual state, and is stored in the field that
    corresponds to the comparison's target.
    """
    matches_target = comparison.target in range(5) and model.percent_chance(95)
    name = _COMPARE_FIELDS[comparison.target if matches_target else model.rng.randrange(5)]
    current = model.live_kvs.get(key)
    if name == "value":
        comparison.value = (
            current.value
            if current is not None and model.percent_chance(60)
            else model.pick_value()
        )
        return
    actual = getattr(current, name) if current is not None else 0
    setattr(comparison, name, actual + model.rng.choice([0, 0, 0, 0, 1, -1, 7, -actual]))


def _clear_flags_that_crash_etcd(txn: Any) -> None:
    """Clear ignore_value and ignore_lease if the transaction deletes an open-ended or inverted
    range.

    etcd crashes if a put needs the previous value of a key that the same transaction has deleted.
    For all other ranges, etcd's duplicate key check rejects the transaction first.
    """
    puts, deletes = _collect_puts_and_deletes(txn)
    if not any(len(d.range_end) > 0 and d.range_end <= d.key for d in deletes):
        return
    for put in puts:
        put.ignore_value = put.ignore_lease = False


def _collect_puts_and_deletes(txn: Any) -> tuple[list[Any], list[Any]]:
    puts: list[Any] = []
    deletes: list[Any] = []
    for op in [*txn.success, *txn.failure]:
        match op.WhichOneof("request"):
            case "request_put":
                puts.append(op.request_put)
            case "request_delete_range":
                deletes.append(op.request_delete_range)
            case "request_txn":
                inner_puts, inner_deletes = _collect_puts_and_deletes(op.request_txn)
                puts += inner_puts
                deletes += inner_deletes
    return puts, deletes
