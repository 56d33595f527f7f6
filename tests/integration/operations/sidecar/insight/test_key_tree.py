"""Tests for listing the key tree one level at a time, including how much work a listing takes."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import async_test, run_embedded_member
from harness.store_steps import (
    delete_range,
)
from kvorum._common.types import LeaseID
from kvorum._member.mvcc.index.layered_index import LayeredIndex
from kvorum._operations.sidecar.insight.handlers.key_tree import (
    detect_key_separator,
    iter_prefix_children,
)
from kvorum._wire.http2.core import RpcError
from tests.integration.operations.sidecar.insight.async_insight_client import (
    call_insight,
    get_insight_rpc,
)
from tests.unit.member.server.caller_and_store_fixtures import StoreFixture, open_store_fixture

NO_LEASE = LeaseID(0)


def list_level(index: LayeredIndex, prefix: bytes = b"", after: bytes = b"") -> dict[bytes, int]:
    """List one level of the key tree.

    The result maps each child prefix to the number of keys under it, and each plain key to 0.
    """
    names = iter_prefix_children(index, prefix, detect_key_separator(index, prefix), after)
    return {n.name: 0 if n.revision else n.key_count for n in names if n is not None}


def put_keys(state: StoreFixture, *keys: bytes) -> LayeredIndex:
    for key in keys:
        state.store.put(key, b"", NO_LEASE)
    return state.store.index


def test_paths_are_split_into_levels(tmp_path: Path) -> None:
    with open_store_fixture(tmp_path) as state:
        index = put_keys(
            state, b"/a/", b"/a/b/c", b"/a/b/d", b"/a/x.yaml", b"/a//y", b"/b", b"/b/1", b"top"
        )
        assert list_level(index) == {b"/a/": 5, b"/b": 0, b"/b/": 1, b"top": 0}
        assert list_level(index, b"/a/") == {b"/a/": 0, b"/a//y": 0, b"/a/b/": 2, b"/a/x.yaml": 0}
        assert list_level(index, b"/a/b/") == {b"/a/b/c": 0, b"/a/b/d": 0}
        assert list_level(index, b"/a/b") == {b"/a/b/": 2}
        assert list_level(index, b"/c/") == {}


@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ([b"user:1:name", b"user:1:mail", b"user:2"], {b"user:": 3}),
        ([b"com.acme.a", b"com.acme.b", b"org"], {b"com.": 2, b"org": 0}),
        ([b"a.yaml", b"b.yaml"], {b"a.yaml": 0, b"b.yaml": 0}),
        ([b"\x01\x02", b"\x01\xff", b"\xff\xff"], {b"\x01\x02": 0, b"\x01\xff": 0, b"\xff\xff": 0}),
        ([b"t\0a", b"t\0b", b"u\0c"], {b"t\0": 2, b"u\0c": 0}),
        ([b"x:y/z", b"x:y/w", b"q"], {b"q": 0, b"x:y/": 2}),
        ([], {}),
    ],
)
def test_separator_is_detected_from_keys(
    tmp_path: Path, keys: list[bytes], names: dict[bytes, int]
) -> None:
    with open_store_fixture(tmp_path) as state:
        assert list_level(put_keys(state, *keys)) == names


def test_deleted_keys_are_skipped(tmp_path: Path) -> None:
    with open_store_fixture(tmp_path) as state:
        index = put_keys(state, *(b"/gone/%d" % n for n in range(300)), b"/left", b"/old", b"/z/1")
        txn = state.store.begin_write()
        delete_range(txn, b"/gone/", b"/gone0")
        delete_range(txn, b"/old", b"")
        txn.end()
        assert list_level(index) == {b"/left": 0, b"/z/": 1}
        assert list_level(index, b"/gone/") == {}


def test_pages_add_up_to_full_listing(tmp_path: Path) -> None:
    """This test also checks the key counts against a brute-force scan of all keys."""
    rng = random.Random(7)
    keys = {bytes(rng.choices(b"ab/", k=rng.randrange(1, 7))) for _ in range(400)}
    with open_store_fixture(tmp_path) as state:
        index = put_keys(state, *keys)
        for prefix in (b"", b"/", b"a/", b"ab", b"b/a/"):
            all_names = list_level(index, prefix)
            assert sum(count or 1 for count in all_names.values()) == sum(
                key.startswith(prefix) for key in keys
            )
            assert list(all_names) == sorted(all_names)
            for position, name in enumerate(all_names):
                rest = list_level(index, prefix, after=name)
                assert list(rest) == list(all_names)[position + 1 :], (prefix, name)


class AccessCountingKeyIndex:
    """Wraps an index and counts attribute accesses."""

    def __init__(self, index: LayeredIndex) -> None:
        self._index = index
        self.accesses = 0

    def __getattr__(self, name: str) -> Any:
        self.accesses += 1
        return getattr(self._index, name)


def test_listing_cost_is_independent_of_subtree_size(tmp_path: Path) -> None:
    with open_store_fixture(tmp_path) as state:
        small = AccessCountingKeyIndex(put_keys(state, b"/b/1", *(b"/a/%d" % n for n in range(10))))
        assert list_level(small) == {b"/a/": 10, b"/b/": 1}
        large = AccessCountingKeyIndex(put_keys(state, *(b"/a/%d" % n for n in range(5000))))
        assert list_level(large) == {b"/a/": 5000, b"/b/": 1}
        assert small.accesses == large.accesses


@pytest.mark.realtime
@async_test
async def test_member_serves_paginated_tree(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        for number in range(120):
            await client.put(b"/app/%03d" % number, b"x" * number)
        await client.put(b"/app/005", b"again")
        await client.put(b"/config", b"{}")
        root = await call_insight(client, "Tree")
        assert [(n.name, n.is_key, n.keys) for n in root.nodes] == [
            (b"/app/", False, 120),
            (b"/config", True, 1),
        ]
        assert root.keys == 121
        assert root.header.revision == 123
        first = await call_insight(client, "Tree", prefix=b"/app/")
        assert first.more
        assert len(first.nodes) == 100
        assert (first.nodes[5].version, first.nodes[5].value_size) == (2, 5)
        rest = await call_insight(client, "Tree", prefix=b"/app/", after=first.nodes[-1].name)
        assert not rest.more
        assert len(rest.nodes) == 20
        largest = await call_insight(client, "Tree", prefix=b"/app/", order=1, limit=2)
        assert [node.value_size for node in largest.nodes] == [119, 118]
        next_page = await call_insight(
            client, "Tree", prefix=b"/app/", order=1, limit=2, after=largest.nodes[-1].name
        )
        assert [node.value_size for node in next_page.nodes] == [117, 116]


@pytest.mark.realtime
@async_test
async def test_tree_includes_sizes_after_space_scan(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        for number in range(30):
            await client.put(b"/small/%d" % (number % 3), b"x")
            await client.put(b"/large/%d" % number, b"x" * 2000)
        while not (await call_insight(client, "Space")).HasField("counted"):
            pass
        tree = await call_insight(client, "Tree", order=1)
        assert [node.name for node in tree.nodes] == [b"/large/", b"/small/"]
        large, small = (node.size for node in tree.nodes)
        assert large.live > 60_000
        assert large.history == 0
        assert small.history > small.live


@pytest.mark.realtime
@async_test
async def test_large_level_can_only_be_sorted_by_name(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        for number in range(1001):
            member.server.state.store.put(b"%d" % number, b"", NO_LEASE)
        member.server.state.store.take_changes()
        assert len((await call_insight(client, "Tree", limit=5000)).nodes) == 1000
        with pytest.raises(RpcError, match="sort by name instead"):
            await client.call(get_insight_rpc("Tree"), order=1)
