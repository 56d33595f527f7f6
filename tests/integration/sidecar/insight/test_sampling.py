"""Some calls stand for all: against a model that counts each."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from kvorum.common.h2.server.method import Tally
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import v3lockpb
from kvorum.member.ipc.names import MAX_PREFIX
from kvorum.member.server.sidecar.sampling import SAMPLES, Plan, first_key, has_end
from tests.harness.seeds import new_random, session_seed


class Sampler:
    """Calls of one method, by the second."""

    def __init__(self, seed: int) -> None:
        self.tally = Tally(0)
        self.plan = Plan(self.tally, random.Random(seed).random)
        self.truth: Counter[str] = Counter()
        self.found: Counter[str] = Counter()
        self.looked_at = 0

    def call(self, who: str) -> None:
        self.truth[who] += 1
        if self.tally.started == self.tally.due:
            self.looked_at += 1
            self.found[who] += self.plan.take()
        self.tally.started += 1

    def second(self, callers: list[str]) -> int:
        """Returns how many calls were looked at."""
        before = self.looked_at
        for who in callers:
            self.call(who)
        self.plan.tick()
        return self.looked_at - before


def test_each_of_few_calls_is_looked_at() -> None:
    sampler = Sampler(1)
    for _ in range(5):
        assert sampler.second(["a", "b"] * 30) == 60
    assert sampler.found == sampler.truth


def test_many_calls_are_found_in_their_shares_and_cost_little() -> None:
    seed = session_seed()
    sampler = Sampler(seed)
    # A sudden flood, whose callers come in a fixed rhythm.
    callers = ["a", "b", "a", "c"] * 5000
    assert sampler.second(callers) < 8 * SAMPLES
    for _ in range(20):
        assert sampler.second(callers) < 1.5 * SAMPLES
    whole = sum(sampler.found.values())
    assert whole == pytest.approx(sum(sampler.truth.values()), rel=0.02)
    for who, calls in sampler.truth.items():
        share = sampler.found[who] / whole
        assert share == pytest.approx(calls / sum(sampler.truth.values()), abs=0.06), seed


def test_after_a_flood_the_next_calls_are_seen_at_once() -> None:
    sampler = Sampler(3)
    for _ in range(3):
        sampler.second(["flood"] * 50_000)
    sampler.second([])
    assert sampler.second(["quiet"]) == 1


@pytest.mark.parametrize(
    ("path", "request_", "key"),
    [
        ("KV/Range", pb.RangeRequest(key=b"/a", range_end=b"/b", limit=3), b"/a"),
        ("KV/Range", pb.RangeRequest(key=b"\0", range_end=b"\0"), b""),
        ("KV/Put", pb.PutRequest(key=b"k" * 300, value=b"x" * 5000), b"k" * (MAX_PREFIX + 1)),
        ("KV/Txn", pb.TxnRequest(compare=[pb.Compare(target=pb.Compare.MOD, key=b"c")]), b"c"),
        ("KV/Txn", pb.TxnRequest(success=[{"request_put": {"key": b"p"}}]), b"p"),
        ("KV/Txn", pb.TxnRequest(failure=[{"request_range": {"key": b"r"}}]), b"r"),
        ("KV/Txn", pb.TxnRequest(), b""),
        ("Watch/Watch", pb.WatchRequest(create_request={"key": b"w"}), b"w"),
        ("Watch/Watch", pb.WatchRequest(progress_request={}), b""),
        ("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=5), b""),
    ],
)
def test_the_first_key_of_a_request(path: str, request_: object, key: bytes) -> None:
    message = request_.SerializeToString()  # type: ignore[attr-defined]
    assert first_key(f"/etcdserverpb.{path}", message[:1024]) == key


def test_other_services_have_keys_too() -> None:
    message = v3lockpb.LockRequest(name=b"l", lease=7).SerializeToString()
    assert first_key("/v3lockpb.Lock/Lock", message) == b"l"


def test_what_is_no_request_has_no_key() -> None:
    chance = new_random()
    for _ in range(3000):
        message = chance.randbytes(chance.randrange(12))
        for path in ("KV/Range", "KV/Txn", "Watch/Watch"):
            assert first_key(f"/etcdserverpb.{path}", message) in message
        has_end(message)


def test_a_range_has_an_end() -> None:
    assert has_end(pb.RangeRequest(key=b"a", range_end=b"b").SerializeToString())
    assert not has_end(pb.RangeRequest(key=b"a", limit=3).SerializeToString())
