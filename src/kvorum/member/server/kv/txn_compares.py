"""Evaluates the compares of transactions.

All compares of a transaction are evaluated at once, so other requests have to wait. The time they
take must not depend on the size of the stored keys and values. So records are examined in place,
without copying them, and only as much of a value is read as the client has sent to compare it with.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from itertools import repeat
from typing import Any, Final

from kvorum.common.types import RevKey
from kvorum.member.mvcc.revision import main_revision
from kvorum.member.mvcc.store import Store
from kvorum.member.server.kv.range_requests import KEYS_PER_STEP
from kvorum.member.server.kv.request_types import Compare
from kvorum.pb import etcdserverpb as pb
from kvorum.pb import mvccpb

# For each target, the field of KeyValue to compare.
_TARGET_FIELDS: Final[dict[int, str]] = {
    pb.Compare.VERSION: "version",
    pb.Compare.CREATE: "create_revision",
    pb.Compare.MOD: "mod_revision",
    pb.Compare.VALUE: "value",
    pb.Compare.LEASE: "lease",
}
_COMPARE_OPERATORS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    pb.Compare.EQUAL: operator.eq,
    pb.Compare.NOT_EQUAL: operator.ne,
    pb.Compare.GREATER: operator.gt,
    pb.Compare.LESS: operator.lt,
}


class CompareEvaluator:
    """Evaluates the compares of one transaction. Records that were read for one of them are reused
    for the others."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._cache: dict[int, dict[RevKey, mvccpb.KeyValue]] = {}
        """The key-value pairs read so far, by revision, grouped by how many bytes of the value were
        read."""

    def evaluate(self, compare: Compare) -> bool:
        """Whether a compare succeeds."""
        # As in etcd, an unknown target compares as equal, and an unknown result always succeeds.
        op = _COMPARE_OPERATORS.get(compare.result, _always_true)
        field = _TARGET_FIELDS.get(compare.target)
        if field is None:
            return op(0, 0)
        expected: object = compare.value if field == "value" else compare.number
        if compare.range_end:
            # The compare of a range succeeds if it succeeds for every key.
            has_keys = False
            for revs in self._store.iter_revision_batches(
                compare.key, compare.range_end, size=KEYS_PER_STEP
            ):
                if not all(
                    map(op, self._read_field_values(revs, field, expected), repeat(expected))
                ):
                    return False
                has_keys = has_keys or bool(revs)
            if has_keys:
                return True
        else:
            rev = self._store.index.current_revision(compare.key)
            if rev is not None:
                return op(self._read_field_values([rev], field, expected)[0], expected)
        # As in etcd, an empty range is treated like a missing key. The numbers of a missing key are
        # 0, and it has no value, so it is not even equal to an empty one.
        return field != "value" and op(0, expected)

    def _read_field_values(self, revs: list[RevKey], field: str, expected: Any) -> list[Any]:
        """Return the compared field of some key-value pairs."""
        if field == "mod_revision":
            # The revision itself says when a pair was modified, so no record is read.
            return [main_revision(rev) for rev in revs]
        # One byte more than the client's value is enough to decide the result. Rounding up to a
        # power of two lets compares with values of similar length share what was read.
        max_value_bytes = 1 << len(expected).bit_length() if field == "value" else 0
        cache = self._cache.setdefault(max_value_bytes, {})
        missing = [rev for rev in revs if rev not in cache]
        if missing:
            cache.update(
                zip(missing, self._store.read_truncated_kvs(missing, max_value_bytes), strict=True)
            )
        return [getattr(cache[rev], field) for rev in revs]


def _always_true(actual: Any, expected: Any) -> bool:
    return True
