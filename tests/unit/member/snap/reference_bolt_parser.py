"""An independent parser for bolt files, based only on the file format. It also checks that every
page is accounted for."""

from __future__ import annotations

import struct
from pathlib import Path

BucketTree = dict[bytes, "bytes | BucketTree"]


def parse_bolt_file(path: Path) -> dict[bytes, dict[bytes, bytes]]:
    """Return ``{bucket: {key: value}}``.

    Fail if a page is used twice, or if a tree has a shape that bbolt can read but not change. If
    the file has a freelist, also fail if a page is neither in use nor on that list.
    """
    content = path.read_bytes()
    size = struct.unpack_from("<I", content, 16 + 8)[0]
    metas = []
    for page in (0, 1):
        offset = page * size + 16
        magic, version, page_size, _ = struct.unpack_from("<IIII", content, offset)
        root, _, freelist, high_water, transaction = struct.unpack_from(
            "<QQQQQ", content, offset + 16
        )
        assert (magic, version, page_size) == (0xED0CDAED, 2, size)
        checksum = 14695981039346656037
        for byte in content[offset : offset + 56]:
            checksum = (checksum ^ byte) * 1099511628211 % (1 << 64)
        assert checksum == struct.unpack_from("<Q", content, offset + 56)[0]
        metas.append((transaction, root, freelist, high_water))
    transaction, root, freelist, high_water = max(metas)
    assert len(content) >= high_water * size
    seen = {0, 1}
    buckets = {}
    for name, value, flags in _walk_tree(content, size, root, seen):
        assert flags == 1
        start = struct.unpack_from("<Q", value)[0]
        if start:
            assert len(value) == 16
            buckets[name] = {k: v for k, v, f in _walk_tree(content, size, start, seen) if f == 0}
        else:
            buckets[name] = {k: v for k, v, f in _parse_leaf_elements(value[16:]) if f == 0}
    assert max(seen) < high_water
    if freelist != (1 << 64) - 1:
        seen |= _parse_freelist(content, size, freelist)
        assert seen == set(range(high_water))
    return buckets


def _walk_tree(
    content: bytes, size: int, page: int, seen: set[int]
) -> list[tuple[bytes, bytes, int]]:
    page_id, flags, count, overflow = struct.unpack_from("<QHHI", content, page * size)
    assert page_id == page
    pages = set(range(page, page + overflow + 1))
    assert not pages & seen
    seen |= pages
    data = content[page * size : (page + overflow + 1) * size]
    if flags == 2:
        return _parse_leaf_elements(data)
    assert flags == 1
    assert count >= 2, f"bbolt cannot rebalance the only child of page {page}"
    items = []
    depths = set()
    for i in range(count):
        offset = 16 + 16 * i
        position, key_size, child = struct.unpack_from("<IIQ", data, offset)
        key = data[offset + position : offset + position + key_size]
        depths.add(_measure_depth(content, size, child))
        child_items = _walk_tree(content, size, child, seen)
        assert key == child_items[0][0]  # bbolt finds a page in its parent by this key
        assert not items or items[-1][0] < key
        items += child_items
    assert len(depths) == 1, "bbolt would merge a leaf with a branch"
    return items


def _measure_depth(content: bytes, size: int, page: int) -> int:
    """Return the number of branches above the first leaf of a tree."""
    _, flags, _, _, _, _, child = struct.unpack_from("<QHHIIIQ", content, page * size)
    return 0 if flags == 2 else 1 + _measure_depth(content, size, child)


def _parse_leaf_elements(data: bytes) -> list[tuple[bytes, bytes, int]]:
    count = struct.unpack_from("<H", data, 10)[0]
    items: list[tuple[bytes, bytes, int]] = []
    for i in range(count):
        offset = 16 + 16 * i
        flags, position, key_size, value_size = struct.unpack_from("<IIII", data, offset)
        start = offset + position
        key = data[start : start + key_size]
        assert not items or items[-1][0] < key
        items.append((key, data[start + key_size : start + key_size + value_size], flags))
    return items


def _parse_freelist(content: bytes, size: int, page: int) -> set[int]:
    _, flags, count, overflow = struct.unpack_from("<QHHI", content, page * size)
    assert flags == 0x10
    ids = struct.unpack_from(f"<{count}Q", content, page * size + 16)
    return {*range(page, page + overflow + 1), *ids}
