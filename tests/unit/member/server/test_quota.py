from __future__ import annotations

from kvorum._member.server.kv.quota import (
    DEFAULT_QUOTA_BYTES,
    KEY_OVERHEAD_BYTES,
    LEASE_COST_BYTES,
    BackendQuota,
    compute_quota_cost,
)
from kvorum._member.server.kv.request_parser import from_message
from kvorum._wire.pb import etcdserverpb as pb

MIB = 1024 * 1024


class FakeSizedBackend:
    def __init__(self, size: int = 0) -> None:
        self.file_size = size
        self.uncommitted_bytes = 0

    def size(self) -> int:
        return self.file_size


def make_put_op(size: int) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=b"k" * size))


def test_zero_quota_means_default_and_negative_means_unlimited() -> None:
    assert BackendQuota(FakeSizedBackend(), 0).limit == DEFAULT_QUOTA_BYTES == 2 << 30
    unlimited = BackendQuota(FakeSizedBackend(1 << 60), -1)
    assert unlimited.has_headroom
    assert unlimited.allows(1 << 60)


def test_zero_cost_request_is_always_allowed() -> None:
    quota = BackendQuota(FakeSizedBackend(5000), 1000)
    assert quota.allows(0)
    assert not quota.allows(1)


def test_backend_size_is_cached_until_refresh() -> None:
    backend = FakeSizedBackend(0)
    quota = BackendQuota(backend, 100 * MIB)
    assert quota.has_headroom
    backend.file_size = 99 * MIB
    assert quota.allows(MIB)
    quota.refresh_size()
    assert not quota.has_headroom
    assert quota.allows(MIB - 1)
    assert not quota.allows(MIB)
    backend.file_size = 1
    quota.refresh_size()
    assert quota.has_headroom


def test_uncommitted_bytes_count_toward_quota() -> None:
    backend = FakeSizedBackend(100)
    quota = BackendQuota(backend, 1000)
    backend.uncommitted_bytes = 500
    assert quota.allows(399)
    assert not quota.allows(400)
    backend.file_size = 450  # the file has grown, but the commit has not been reported yet
    assert quota.allows(399)
    backend.uncommitted_bytes = 200
    quota.refresh_size()
    assert quota.allows(349)
    assert not quota.allows(350)


def test_request_costs_match_etcd() -> None:
    assert (
        compute_quota_cost(from_message(pb.PutRequest(key=b"abc", value=b"defg", lease=1)))
        == KEY_OVERHEAD_BYTES + 7
        == 263
    )
    assert LEASE_COST_BYTES == 64
    assert compute_quota_cost(from_message(pb.TxnRequest())) == 0
    free = [
        pb.RequestOp(request_range=pb.RangeRequest(key=b"k")),
        pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"k")),
        pb.RequestOp(),
    ]
    assert compute_quota_cost(from_message(pb.TxnRequest(success=free, failure=free))) == 0


def test_txn_cost_is_that_of_costlier_branch_recursively() -> None:
    inner = pb.TxnRequest(success=[make_put_op(1)], failure=[make_put_op(2), make_put_op(3)])
    outer = pb.TxnRequest(
        success=[pb.RequestOp(request_txn=inner), make_put_op(4)], failure=[make_put_op(500)] * 2
    )
    assert compute_quota_cost(from_message(inner)) == 2 * KEY_OVERHEAD_BYTES + 5
    assert compute_quota_cost(from_message(outer)) == 2 * KEY_OVERHEAD_BYTES + 1000
    del outer.failure[1]
    assert compute_quota_cost(from_message(outer)) == max(
        3 * KEY_OVERHEAD_BYTES + 9, KEY_OVERHEAD_BYTES + 500
    )
