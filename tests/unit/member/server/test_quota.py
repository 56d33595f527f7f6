from __future__ import annotations

from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.server.kv.operations import take_apart
from kvorum.member.server.kv.quota import (
    DEFAULT_QUOTA,
    KEY_OVERHEAD,
    LEASE_COST,
    Quota,
    put_cost,
    txn_cost,
)

MIB = 1024 * 1024


class Backend:
    def __init__(self, size: int = 0) -> None:
        self.now = size
        self.uncommitted = 0

    def size(self) -> int:
        return self.now


def put(size: int) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=b"k" * size))


def test_zero_is_the_default_and_below_it_there_is_no_limit() -> None:
    assert Quota(Backend(), 0).limit == DEFAULT_QUOTA == 2 << 30
    endless = Quota(Backend(1 << 60), -1)
    assert endless.ample
    assert endless.allows(1 << 60)


def test_what_costs_nothing_is_always_let_through() -> None:
    quota = Quota(Backend(5000), 1000)
    assert quota.allows(0)
    assert not quota.allows(1)


def test_the_size_is_that_of_the_last_refresh() -> None:
    backend = Backend(0)
    quota = Quota(backend, 100 * MIB)
    assert quota.ample
    backend.now = 99 * MIB
    assert quota.allows(MIB)
    quota.refresh()
    assert not quota.ample
    assert quota.allows(MIB - 1)
    assert not quota.allows(MIB)
    backend.now = 1
    quota.refresh()
    assert quota.ample


def test_what_is_not_committed_counts_too() -> None:
    backend = Backend(100)
    quota = Quota(backend, 1000)
    backend.uncommitted = 500
    assert quota.allows(399)
    assert not quota.allows(400)
    backend.now = 450  # its file has some of it, and the backend has not heard of that yet
    assert quota.allows(399)
    backend.uncommitted = 200
    quota.refresh()
    assert quota.allows(349)
    assert not quota.allows(350)


def test_costs_are_as_etcd_reckons_them() -> None:
    assert put_cost(pb.PutRequest(key=b"abc", value=b"defg", lease=1)) == KEY_OVERHEAD + 7 == 263
    assert LEASE_COST == 64
    assert txn_cost(take_apart(pb.TxnRequest())) == 0
    free = [
        pb.RequestOp(request_range=pb.RangeRequest(key=b"k")),
        pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"k")),
        pb.RequestOp(),
    ]
    assert txn_cost(take_apart(pb.TxnRequest(success=free, failure=free))) == 0


def test_a_transaction_costs_its_dearer_branch_also_inside() -> None:
    inner = pb.TxnRequest(success=[put(1)], failure=[put(2), put(3)])
    outer = pb.TxnRequest(success=[pb.RequestOp(request_txn=inner), put(4)], failure=[put(500)] * 2)
    assert txn_cost(take_apart(inner)) == 2 * KEY_OVERHEAD + 5
    assert txn_cost(take_apart(outer)) == 2 * KEY_OVERHEAD + 1000
    del outer.failure[1]
    assert txn_cost(take_apart(outer)) == max(3 * KEY_OVERHEAD + 9, KEY_OVERHEAD + 500)
