"""Tests that the call counts estimated by sampling are close to the exact counts."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from harness.random_seeds import get_session_seed, make_rng
from kvorum._member.ipc.key_truncation import MAX_PREFIX_BYTES
from kvorum._member.server.sidecar.sampling import (
    SAMPLES_PER_SECOND,
    CallSamplingSchedule,
    extract_first_key,
    has_range_end,
)
from kvorum._wire.http2.server.grpc_method import CallCounter
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import v3lockpb


class SamplingSimulator:
    """Simulates sampling the calls to one method, one second at a time."""

    def __init__(self, seed: int) -> None:
        self.counters = CallCounter(0)
        self.schedule = CallSamplingSchedule(self.counters, random.Random(seed).random)
        self.actual: Counter[str] = Counter()
        self.estimated: Counter[str] = Counter()
        self.sampled = 0

    def simulate_call(self, caller: str) -> None:
        self.actual[caller] += 1
        if self.counters.started == self.counters.next_sample:
            self.sampled += 1
            self.estimated[caller] += self.schedule.take_sample()
        self.counters.started += 1

    def simulate_second(self, callers: list[str]) -> int:
        """Make one call per entry of ``callers``, and return the number of calls that were
        sampled."""
        before = self.sampled
        for caller in callers:
            self.simulate_call(caller)
        self.schedule.tick()
        return self.sampled - before


def test_every_call_is_sampled_at_low_rates() -> None:
    sampler = SamplingSimulator(1)
    for _ in range(5):
        assert sampler.simulate_second(["a", "b"] * 30) == 60
    assert sampler.estimated == sampler.actual


def test_few_samples_estimate_caller_shares_at_high_rates() -> None:
    seed = get_session_seed()
    sampler = SamplingSimulator(seed)
    # Simulate a sudden flood of calls in which the callers follow a repeating pattern.
    callers = ["a", "b", "a", "c"] * 5000
    assert sampler.simulate_second(callers) < 8 * SAMPLES_PER_SECOND
    for _ in range(20):
        assert sampler.simulate_second(callers) < 1.5 * SAMPLES_PER_SECOND
    total = sum(sampler.estimated.values())
    assert total == pytest.approx(sum(sampler.actual.values()), rel=0.02)
    for caller, calls in sampler.actual.items():
        fraction = sampler.estimated[caller] / total
        assert fraction == pytest.approx(calls / sum(sampler.actual.values()), abs=0.06), seed


def test_first_call_after_flood_is_sampled() -> None:
    sampler = SamplingSimulator(3)
    for _ in range(3):
        sampler.simulate_second(["flood"] * 50_000)
    sampler.simulate_second([])
    assert sampler.simulate_second(["quiet"]) == 1


@pytest.mark.parametrize(
    ("path", "request_", "key"),
    [
        ("KV/Range", pb.RangeRequest(key=b"/a", range_end=b"/b", limit=3), b"/a"),
        ("KV/Range", pb.RangeRequest(key=b"\0", range_end=b"\0"), b""),
        ("KV/Put", pb.PutRequest(key=b"k" * 300, value=b"x" * 5000), b"k" * (MAX_PREFIX_BYTES + 1)),
        ("KV/Txn", pb.TxnRequest(compare=[pb.Compare(target=pb.Compare.MOD, key=b"c")]), b"c"),
        ("KV/Txn", pb.TxnRequest(success=[{"request_put": {"key": b"p"}}]), b"p"),
        ("KV/Txn", pb.TxnRequest(failure=[{"request_range": {"key": b"r"}}]), b"r"),
        ("KV/Txn", pb.TxnRequest(), b""),
        ("Watch/Watch", pb.WatchRequest(create_request={"key": b"w"}), b"w"),
        ("Watch/Watch", pb.WatchRequest(progress_request={}), b""),
        ("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=5), b""),
    ],
)
def test_first_key_is_extracted_from_request(path: str, request_: object, key: bytes) -> None:
    message = request_.SerializeToString()
    assert extract_first_key(f"/etcdserverpb.{path}", message[:1024]) == key


def test_lock_name_is_extracted_as_key() -> None:
    message = v3lockpb.LockRequest(name=b"l", lease=7).SerializeToString()
    assert extract_first_key("/v3lockpb.Lock/Lock", message) == b"l"


def test_key_extraction_tolerates_random_bytes() -> None:
    rng = make_rng()
    for _ in range(3000):
        message = rng.randbytes(rng.randrange(12))
        for path in ("KV/Range", "KV/Txn", "Watch/Watch"):
            assert extract_first_key(f"/etcdserverpb.{path}", message) in message
        has_range_end(message)


def test_range_end_is_detected() -> None:
    assert has_range_end(pb.RangeRequest(key=b"a", range_end=b"b").SerializeToString())
    assert not has_range_end(pb.RangeRequest(key=b"a", limit=3).SerializeToString())
