"""The tree of keys, level by level, and what it costs."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.h2.core import RpcError
from kvorum.common.types import LeaseID
from kvorum.member.mvcc.index import LayeredIndex
from kvorum.sidecar.insight.tree import names_below, separator_below
from tests.harness.embedded import serving, story
from tests.integration.sidecar.insight.insight_kit import ask, insight
from tests.unit.member.server.server_kit import State, open_state

NO_LEASE = LeaseID(0)


def level(index: LayeredIndex, prefix: bytes = b"", after: bytes = b"") -> dict[bytes, int]:
    """The names of a level with their numbers of keys; 0 for a key."""
    names = names_below(index, prefix, separator_below(index, prefix), after)
    return {n.name: 0 if n.revision else n.keys for n in names if n is not None}


def put(state: State, *keys: bytes) -> LayeredIndex:
    for key in keys:
        state.store.put(key, b"", NO_LEASE)
    return state.store.index


def test_levels_of_paths(tmp_path: Path) -> None:
    with open_state(tmp_path) as state:
        index = put(
            state, b"/a/", b"/a/b/c", b"/a/b/d", b"/a/x.yaml", b"/a//y", b"/b", b"/b/1", b"top"
        )
        assert level(index) == {b"/a/": 5, b"/b": 0, b"/b/": 1, b"top": 0}
        assert level(index, b"/a/") == {b"/a/": 0, b"/a//y": 0, b"/a/b/": 2, b"/a/x.yaml": 0}
        assert level(index, b"/a/b/") == {b"/a/b/c": 0, b"/a/b/d": 0}
        assert level(index, b"/a/b") == {b"/a/b/": 2}
        assert level(index, b"/c/") == {}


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
def test_any_separator(tmp_path: Path, keys: list[bytes], names: dict[bytes, int]) -> None:
    with open_state(tmp_path) as state:
        assert level(put(state, *keys)) == names


def test_deleted_keys_are_passed_over(tmp_path: Path) -> None:
    with open_state(tmp_path) as state:
        index = put(state, *(b"/gone/%d" % n for n in range(300)), b"/left", b"/old", b"/z/1")
        with_deletes = state.store.write()
        with_deletes.delete_range(b"/gone/", b"/gone0")
        with_deletes.delete_range(b"/old", b"")
        with_deletes.end()
        assert level(index) == {b"/left": 0, b"/z/": 1}
        assert level(index, b"/gone/") == {}


def test_pages_join_to_the_whole(tmp_path: Path) -> None:
    """Against the plain way: go through all keys."""
    chance = random.Random(7)
    keys = {bytes(chance.choices(b"ab/", k=chance.randrange(1, 7))) for _ in range(400)}
    with open_state(tmp_path) as state:
        index = put(state, *keys)
        for prefix in (b"", b"/", b"a/", b"ab", b"b/a/"):
            whole = level(index, prefix)
            assert sum(count or 1 for count in whole.values()) == sum(
                key.startswith(prefix) for key in keys
            )
            assert list(whole) == sorted(whole)
            for at, name in enumerate(whole):
                rest = level(index, prefix, after=name)
                assert list(rest) == list(whole)[at + 1 :], (prefix, name)


class Counted:
    """Counts what is asked of the index."""

    def __init__(self, index: LayeredIndex) -> None:
        self._index = index
        self.asked = 0

    def __getattr__(self, name: str) -> Any:
        self.asked += 1
        return getattr(self._index, name)


def test_the_size_of_a_folder_does_not_matter(tmp_path: Path) -> None:
    with open_state(tmp_path) as state:
        small = Counted(put(state, b"/b/1", *(b"/a/%d" % n for n in range(10))))
        assert level(small) == {b"/a/": 10, b"/b/": 1}  # type: ignore[arg-type]
        large = Counted(put(state, *(b"/a/%d" % n for n in range(5000))))
        assert level(large) == {b"/a/": 5000, b"/b/": 1}  # type: ignore[arg-type]
        assert small.asked == large.asked


@story
async def test_a_member_shows_its_tree(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        for number in range(120):
            await client.put(b"/app/%03d" % number, b"x" * number)
        await client.put(b"/app/005", b"again")
        await client.put(b"/config", b"{}")
        root = await ask(client, "Tree")
        assert [(n.name, n.is_key, n.keys) for n in root.nodes] == [
            (b"/app/", False, 120),
            (b"/config", True, 1),
        ]
        assert root.keys == 121
        assert root.header.revision == 123
        first = await ask(client, "Tree", prefix=b"/app/")
        assert first.more
        assert len(first.nodes) == 100
        assert (first.nodes[5].version, first.nodes[5].value_size) == (2, 5)
        rest = await ask(client, "Tree", prefix=b"/app/", after=first.nodes[-1].name)
        assert not rest.more
        assert len(rest.nodes) == 20
        largest = await ask(client, "Tree", prefix=b"/app/", order=1, limit=2)
        assert [node.value_size for node in largest.nodes] == [119, 118]
        next_ones = await ask(
            client, "Tree", prefix=b"/app/", order=1, limit=2, after=largest.nodes[-1].name
        )
        assert [node.value_size for node in next_ones.nodes] == [117, 116]


@story
async def test_the_tree_has_sizes_as_far_as_they_are_known(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        for number in range(30):
            await client.put(b"/small/%d" % (number % 3), b"x")
            await client.put(b"/large/%d" % number, b"x" * 2000)
        while not (await ask(client, "Space")).HasField("counted"):
            pass
        tree = await ask(client, "Tree", order=1)
        assert [node.name for node in tree.nodes] == [b"/large/", b"/small/"]
        large, small = (node.size for node in tree.nodes)
        assert large.live > 60_000
        assert large.history == 0
        assert small.history > small.live


@story
async def test_many_names_are_only_sorted_by_name(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        for number in range(1001):
            member.server.state.store.put(b"%d" % number, b"", NO_LEASE)
        member.server.state.store.take_changes()
        assert len((await ask(client, "Tree", limit=5000)).nodes) == 1000
        with pytest.raises(RpcError, match="can only be sorted by name"):
            await client.call(insight("Tree"), order=1)
