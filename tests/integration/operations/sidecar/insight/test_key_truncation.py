"""Tests that the sidecar truncates long keys, deeply nested keys and long user names before storing
them."""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.embedded_member import async_test, run_embedded_member
from harness.grpc_client import COMPACT, DELETE_RANGE, PUT, TXN
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from kvorum._member.ipc.key_truncation import (
    KEY_SEPARATORS,
    MAX_KEY_PARTS,
    MAX_LABEL_CHARS,
    MAX_PREFIX_BYTES,
    Prefix,
    truncate_key,
    truncate_label,
)
from kvorum._operations.sidecar.insight.key_prefix_totals import (
    ScalarSum,
    get_parent_prefix,
    merge_smallest_totals,
)
from kvorum._wire.pb import etcdserverpb as pb
from tests.integration.operations.sidecar.insight.async_insight_client import call_insight

HOSTILE_KEYS = {
    "long": b"k" * 1_000_000,
    "slashes": b"/" * 20_000,
    "deep": b"/a" * 10_000,
    "all separators": KEY_SEPARATORS * 1000,
    "one part in front": b"a-" * 1000 + b"/x" * 1000,
    "binary": bytes(range(256)) * 400,
    "cut within a character": b"k" + "\u00e9".encode() * 1000,
    "digits": b"7" * 10_000,
}
MAX_LEVELS = MAX_KEY_PARTS + MAX_PREFIX_BYTES.bit_length() + 1
"""The maximum depth of a key in the prefix tree. Each text segment adds one level, and n bytes of
binary data at the end of the key add about log2(n) levels."""


def _iter_prefixes(name: Prefix) -> Iterator[Prefix]:
    prefix: Prefix | None = name
    while prefix is not None:
        yield prefix
        prefix = get_parent_prefix(prefix)


@pytest.mark.parametrize("key", HOSTILE_KEYS.values(), ids=HOSTILE_KEYS)
def test_hostile_key_is_truncated(key: bytes) -> None:
    name = truncate_key(key)
    assert key.startswith(name)
    assert 0 < len(name) <= MAX_PREFIX_BYTES
    assert len(list(_iter_prefixes(name))) <= MAX_LEVELS


@given(st.one_of(st.binary(), st.text(alphabet="/:-.a1\u00e9", max_size=600).map(str.encode)))
def test_truncation_is_idempotent(key: bytes) -> None:
    name = truncate_key(key)
    assert key.startswith(name)
    assert truncate_key(name) == name
    assert len(list(_iter_prefixes(name))) <= MAX_LEVELS
    if (
        len(key) <= MAX_PREFIX_BYTES
        and sum(key.count(separator) for separator in KEY_SEPARATORS) < MAX_KEY_PARTS
    ):
        assert name == key


def test_truncated_utf8_key_is_still_treated_as_text() -> None:
    assert get_parent_prefix(truncate_key(b"/app/" + "\u00e9".encode() * 1000)) == b"/app/"


def test_merging_full_table_of_deep_keys_takes_few_steps() -> None:
    totals = {truncate_key(b"%d" % number + b"/a" * 100): ScalarSum(1) for number in range(512)}
    steps = 0

    def counting_parent(name: Prefix) -> Prefix | None:
        nonlocal steps
        steps += 1
        return get_parent_prefix(name)

    merge_smallest_totals(totals, 256, counting_parent)
    assert steps <= 512 * (MAX_KEY_PARTS + 1)


@pytest.mark.realtime
@pytest.mark.interpreted_only  # compiled objects do not expose their attributes
@async_test
async def test_sidecar_retains_no_long_keys(tmp_path: Path) -> None:
    size = 300_000
    async with run_embedded_member(tmp_path) as (member, client):
        keys = [b"%d" % number + b"k" * size for number in range(3)]
        for key in keys:
            await client.put(key)
            await client.put(key[:-1], lease=0)
        long_puts = [
            pb.RequestOp(request_put=pb.PutRequest(key=b"%d" % n + keys[0])) for n in range(4)
        ]
        short_puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"few/%d" % n)) for n in range(12)]
        await client.call(TXN, success=[*long_puts, *short_puts])
        # Rejected requests are sampled too.
        await client.expect_error(PUT, key=keys[0], lease=77)
        # Query the sidecar so that it computes all of its statistics.
        for method in ("Space", "Traffic", "Tree", "Events", "Held", "Diagnose"):
            await call_insight(client, method)
        last = await client.call(DELETE_RANGE, key=b"\0", range_end=b"\0")
        await client.call(COMPACT, revision=last.header.revision, physical=True)
        insight = await get_sidecar_insight(member)
        retained = [
            insight.sizes.sizes,
            insight.traffic.__dict__,
            insight.events.events,
            insight.authors.__dict__,
        ]
        assert _get_max_string_length(retained) <= 4 * MAX_PREFIX_BYTES


def _get_max_string_length(roots: list[object]) -> int:
    """Return the length of the longest string reachable from ``roots``.

    Only built-in containers and objects from the insight package are followed.
    """
    seen: set[int] = set()
    longest = 0
    pending = list(roots)
    while pending:
        obj = pending.pop()
        if id(obj) in seen:
            continue
        seen.add(id(obj))
        if isinstance(obj, str | bytes):
            longest = max(longest, len(obj))
        elif isinstance(obj, dict | list | tuple | deque) or "insight" in type(obj).__module__:
            pending += gc.get_referents(obj)
    return longest


def test_long_user_name_is_truncated() -> None:
    assert truncate_label("root") == "root"
    assert len(truncate_label("x" * 1_000_000)) == MAX_LABEL_CHARS
