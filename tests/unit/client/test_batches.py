"""How many items go into one transaction."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum import InvalidRequest
from kvorum.client.operations.batches import MAX_BATCH_BYTES, MAX_TXN_OPS, Batches

SIZES = st.sampled_from([0, 100, MAX_BATCH_BYTES // 3, 2 * MAX_BATCH_BYTES])


@given(st.lists(st.tuples(st.integers(0, 99), SIZES)), st.integers(1, 40), st.integers(1, 200))
def test_each_item_is_sent_once_in_order_and_within_all_limits(items, ops_per_item, accepted):
    sent = []
    batches = Batches(
        (item for item in items),
        ops_per_item=ops_per_item,
        other_ops=2,
        size_of=lambda item: item[1],
        key_of=lambda item: item[0],
    )
    for batch in batches:
        keys, sizes = zip(*batch, strict=True)
        assert len(set(keys)) == len(batch) <= (MAX_TXN_OPS - 2) // ops_per_item
        assert len(batch) == 1 or sum(sizes) <= MAX_BATCH_BYTES
        with batches.shrink_if_refused(batch):
            if len(batch) > accepted:
                raise InvalidRequest("etcdserver: too many operations in txn request")
            sent += batch
    assert sent == items


@pytest.mark.parametrize(("items", "message"), [([1], "request is too large"), ([1, 2], "other")])
def test_error_is_raised_if_fewer_items_would_not_help(items, message):
    batches = Batches(items)
    with pytest.raises(InvalidRequest), batches.shrink_if_refused(batches.take()):
        raise InvalidRequest(message)
