"""Whatever names clients choose, what is kept of them is short and has few parts."""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.ipc.names import (
    MAX_LABEL,
    MAX_PARTS,
    MAX_PREFIX,
    SEPARATORS,
    Prefix,
    label_of,
    prefix_of,
)
from kvorum.sidecar.insight.folding import Amount, fold, parent
from tests.harness.embedded import serving, story
from tests.harness.observing import insight_of
from tests.harness.rpc import COMPACT, DELETE_RANGE, PUT, TXN
from tests.integration.sidecar.insight.insight_kit import ask

HOSTILE = {
    "long": b"k" * 1_000_000,
    "slashes": b"/" * 20_000,
    "deep": b"/a" * 10_000,
    "all separators": SEPARATORS * 1000,
    "one part in front": b"a-" * 1000 + b"/x" * 1000,
    "binary": bytes(range(256)) * 400,
    "cut within a character": b"k" + "\u00e9".encode() * 1000,
    "digits": b"7" * 10_000,
}
LEVELS = MAX_PARTS + MAX_PREFIX.bit_length() + 1
"""A name may have text in front, and end in binary data, which is halved."""


def _levels(name: Prefix) -> Iterator[Prefix]:
    at: Prefix | None = name
    while at is not None:
        yield at
        at = parent(at)


@pytest.mark.parametrize("key", HOSTILE.values(), ids=HOSTILE)
def test_a_hostile_name_is_cut(key: bytes) -> None:
    name = prefix_of(key)
    assert key.startswith(name)
    assert 0 < len(name) <= MAX_PREFIX
    assert len(list(_levels(name))) <= LEVELS


@given(st.one_of(st.binary(), st.text(alphabet="/:-.a1\u00e9", max_size=600).map(str.encode)))
def test_any_name_is_cut_once(key: bytes) -> None:
    name = prefix_of(key)
    assert key.startswith(name)
    assert prefix_of(name) == name
    assert len(list(_levels(name))) <= LEVELS
    if len(key) <= MAX_PREFIX and sum(key.count(one) for one in SEPARATORS) < MAX_PARTS:
        assert name == key


def test_a_text_stays_one_when_it_is_cut() -> None:
    assert parent(prefix_of(b"/app/" + "\u00e9".encode() * 1000)) == b"/app/"


def test_folding_a_full_table_of_deep_names_takes_few_steps() -> None:
    sums = {prefix_of(b"%d" % number + b"/a" * 100): Amount(1) for number in range(512)}
    steps = 0

    def wider(name: Prefix) -> Prefix | None:
        nonlocal steps
        steps += 1
        return parent(name)

    fold(sums, 256, wider)
    assert steps <= 512 * (MAX_PARTS + 1)


@pytest.mark.interpreted_only  # compiled objects do not show what they contain
@story
async def test_nothing_keeps_a_long_name(tmp_path: Path) -> None:
    size = 300_000
    async with serving(tmp_path) as (member, client):
        keys = [b"%d" % number + b"k" * size for number in range(3)]
        for key in keys:
            await client.put(key)
            await client.put(key[:-1], lease=0)
        many = [pb.RequestOp(request_put=pb.PutRequest(key=b"%d" % n + keys[0])) for n in range(4)]
        few = [pb.RequestOp(request_put=pb.PutRequest(key=b"few/%d" % n)) for n in range(12)]
        await client.call(TXN, success=[*many, *few])
        # Refused requests are looked at, too.
        await client.error(PUT, key=keys[0], lease=77)
        # Somebody looks, and everything is counted.
        for method in ("Space", "Traffic", "Tree", "Events", "Held", "Diagnose"):
            await ask(client, method)
        last = await client.call(DELETE_RANGE, key=b"\0", range_end=b"\0")
        await client.call(COMPACT, revision=last.header.revision, physical=True)
        insight = await insight_of(member)
        kept = [
            insight.sizes.sizes,
            insight.traffic.__dict__,
            insight.events.events,
            insight.writers.__dict__,
        ]
        assert _longest(kept) <= 4 * MAX_PREFIX


def _longest(things: list[object]) -> int:
    """The length of the longest text that these things lead to, without leaving this package."""
    seen: set[int] = set()
    longest = 0
    waiting = list(things)
    while waiting:
        one = waiting.pop()
        if id(one) in seen:
            continue
        seen.add(id(one))
        if isinstance(one, str | bytes):
            longest = max(longest, len(one))
        elif isinstance(one, dict | list | tuple | deque) or "insight" in type(one).__module__:
            waiting += gc.get_referents(one)
    return longest


def test_a_long_user_name_is_cut() -> None:
    assert label_of("root") == "root"
    assert len(label_of("x" * 1_000_000)) == MAX_LABEL
