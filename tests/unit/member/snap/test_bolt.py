"""Tests for writing and reading bolt files, including deliberately corrupted ones."""

from __future__ import annotations

import os
import random
import struct
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.random_seeds import parametrize_seeds
from kvorum._member.snap.bolt_writer import write_bolt_file
from kvorum._wire.bolt.errors import BoltError
from kvorum._wire.bolt.layout import decode_meta, fnv1a
from kvorum._wire.bolt.reader import BoltFile
from tests.unit.member.snap.reference_bolt_parser import parse_bolt_file

PAGE_SIZE = 4096
BucketContents = dict[bytes, dict[bytes, bytes]]


def write_test_file(path: Path, content: BucketContents, *, page_size: int = PAGE_SIZE) -> None:
    batches = {name: [sorted(items.items())] for name, items in content.items()}
    write_bolt_file(path, batches, page_size=page_size)


def read_bolt_file(path: Path) -> BucketContents:
    with BoltFile(path) as file:
        content: BucketContents = {name: {} for name in file.buckets()}
        for name, batch in file.iter_leaf_batches():
            content[name].update(batch)
        for name, items in content.items():
            assert list(file.items(name)) == sorted(items.items())
    return content


key_strategy = st.binary(min_size=1, max_size=80)
bucket_strategy = st.dictionaries(key_strategy, st.binary(max_size=300), max_size=40)


@given(
    st.dictionaries(key_strategy, bucket_strategy, max_size=6), st.sampled_from([1024, 4096, 65536])
)
def test_buckets_round_trip(
    tmp_path_factory: pytest.TempPathFactory, content: BucketContents, page_size: int
) -> None:
    path = tmp_path_factory.mktemp("bolt") / "db"
    write_test_file(path, content, page_size=page_size)
    assert read_bolt_file(path) == content == parse_bolt_file(path)
    assert path.stat().st_size % page_size == 0


@pytest.fixture(scope="module")
def large_content() -> BucketContents:
    """Buckets that contain long keys and multi-page values. If the page size is small, storing them
    takes three levels of branch pages."""
    rng = random.Random(1)
    revisions = {i.to_bytes(8, "big") + b"_" + bytes(8): rng.randbytes(40) for i in range(20_000)}
    oversized = {bytes([i]) * 900: rng.randbytes(20_000) for i in range(1, 40)}
    return {b"key": revisions, b"odd": oversized, b"empty": {}, b"small": {b"a": b"b"}}


def test_deep_trees_and_overflow_pages_round_trip(
    tmp_path: Path, large_content: BucketContents
) -> None:
    path = tmp_path / "db"
    write_test_file(path, large_content, page_size=1024)
    assert parse_bolt_file(path) == large_content
    assert read_bolt_file(path) == large_content


@pytest.mark.parametrize("key_bytes", [17, 200, 400, 900, 32768])
def test_every_number_of_keys_gives_a_tree_that_bbolt_can_change(
    tmp_path: Path, key_bytes: int
) -> None:
    """Two items fill a leaf, so the last one passes the end of a page on each level."""
    keys = [b"%0*d" % (key_bytes, number) for number in range(40 if key_bytes > 1024 else 120)]
    content = {b"%d" % count: dict.fromkeys(keys[:count], bytes(400)) for count in range(len(keys))}
    write_test_file(tmp_path / "db", content, page_size=1024)
    assert parse_bolt_file(tmp_path / "db") == content


def test_scans_of_one_file_can_alternate(tmp_path: Path, large_content: BucketContents) -> None:
    path = tmp_path / "db"
    write_test_file(path, large_content)
    with BoltFile(path) as file:
        pairs = list(zip(file.items(b"key"), file.items(b"odd"), strict=False))
    expected = (sorted(large_content[name].items()) for name in (b"key", b"odd"))
    assert pairs == list(zip(*expected, strict=False))


def test_truncation_during_a_scan_is_reported(
    tmp_path: Path, large_content: BucketContents
) -> None:
    path = tmp_path / "db"
    write_test_file(path, large_content)
    with BoltFile(path) as file:
        items = file.items(b"key")
        next(items)
        os.truncate(path, 50 * PAGE_SIZE + 100)
        with pytest.raises(BoltError, match="truncated"):
            list(items)


def test_small_buckets_are_inlined(tmp_path: Path) -> None:
    """As in bbolt, a bucket is inlined if it fits in a quarter of a page."""
    path = tmp_path / "db"
    for extra, pages in ((0, 3), (1, 4)):
        write_test_file(path, {b"b": {b"k": bytes(PAGE_SIZE // 4 - 16 - 16 - 1 + extra)}})
        assert path.stat().st_size == pages * PAGE_SIZE
        parse_bolt_file(path)
        path.unlink()


def test_both_metas_are_written(tmp_path: Path) -> None:
    path = tmp_path / "db"
    write_test_file(path, {b"key": {b"a": b"b"}})
    content = path.read_bytes()
    metas = [decode_meta(content[offset + 16 : offset + 80]) for offset in (0, PAGE_SIZE)]
    assert [meta.transaction for meta in metas] == [0, 1]
    assert metas[0]._replace(transaction=1) == metas[1]
    with BoltFile(path) as file:
        assert file.meta == metas[1]
        assert file.db_size == len(content)


def test_trailing_snapshot_digest_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "db"
    write_test_file(path, {b"key": {b"a": b"b"}})
    path.write_bytes(path.read_bytes() + bytes(32))
    assert read_bolt_file(path) == {b"key": {b"a": b"b"}}


@pytest.mark.parametrize(
    ("items", "message"),
    [
        ([(b"b", b""), (b"a", b"")], "b'a' follows b'b'"),
        ([(b"a", b""), (b"a", b"")], "b'a' follows b'a'"),
        ([(b"", b"")], "b'' follows b''"),
        ([(b"k" * 32769, b"")], "a key of 32769 bytes"),
    ],
)
def test_invalid_keys_are_rejected(
    tmp_path: Path, items: list[tuple[bytes, bytes]], message: str
) -> None:
    path = tmp_path / "db"
    with pytest.raises(ValueError, match=message):
        write_bolt_file(path, {b"key": [items]})
    assert not path.exists()


def test_existing_file_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "db").write_bytes(b"old")
    with pytest.raises(FileExistsError):
        write_bolt_file(tmp_path / "db", {})
    assert (tmp_path / "db").read_bytes() == b"old"


def test_empty_bucket_name_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="b'' follows b''"):
        write_bolt_file(tmp_path / "db", {b"": []})
    assert not (tmp_path / "db").exists()


def test_partial_file_is_removed_on_error(tmp_path: Path) -> None:
    def yield_then_fail() -> Iterator[list[tuple[bytes, bytes]]]:
        yield [(b"a", b"b")]
        raise RuntimeError("gone")

    with pytest.raises(RuntimeError):
        write_bolt_file(tmp_path / "db", {b"key": yield_then_fail()})
    assert not (tmp_path / "db").exists()


# Corrupt files, with one defect each


class CorruptibleBoltFile:
    """A valid bolt file with one branch page and several leaves, plus helpers to corrupt it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.content: BucketContents = {
            b"inline": {b"a": b"1", b"b": b"2"},
            b"key": {i.to_bytes(4, "big"): bytes(200) for i in range(200)},
        }
        write_test_file(path, self.content)
        self.data = bytearray(path.read_bytes())
        meta = decode_meta(bytes(self.data[PAGE_SIZE + 16 : PAGE_SIZE + 80]))
        self.root, self.high_water = meta.root, meta.high_water
        self.branch = next(
            page for page in range(2, self.high_water) if self.read_int("H", page, 8) == 1
        )
        self.leaf = 2

    def read_int(self, fmt: str, page: int, offset: int) -> int:
        return int(struct.unpack_from("<" + fmt, self.data, page * PAGE_SIZE + offset)[0])

    def write_int(self, fmt: str, page: int, offset: int, value: int) -> None:
        struct.pack_into("<" + fmt, self.data, page * PAGE_SIZE + offset, value)

    def set_meta(self, **changes: int) -> None:
        for page in (0, 1):
            offset = page * PAGE_SIZE + 16
            meta = decode_meta(bytes(self.data[offset : offset + 64]))._replace(**changes)
            self.data[offset : offset + 64] = meta.encode()

    def find_offset(self, needle: bytes) -> int:
        return self.data.index(needle)


def _make_child_pointer_mutation(
    index: int, page: Callable[[CorruptibleBoltFile], int]
) -> Callable[[CorruptibleBoltFile], None]:
    return lambda f: f.write_int("Q", f.branch, 16 + 16 * index + 8, page(f))


CORRUPTION_CASES: dict[str, tuple[Callable[[CorruptibleBoltFile], None], str]] = {
    "a cycle": (_make_child_pointer_mutation(3, lambda f: f.branch), "is used twice"),
    "a child used twice": (_make_child_pointer_mutation(3, lambda f: f.leaf), "is used twice"),
    "a child in the metas": (
        _make_child_pointer_mutation(3, lambda f: 1),
        r"invalid page 1 in a file of \d+ pages",
    ),
    "a child beyond the end": (
        _make_child_pointer_mutation(3, lambda f: f.high_water),
        r"invalid page \d+ in a file of \d+ pages",
    ),
    "a child far beyond the end": (
        _make_child_pointer_mutation(3, lambda f: 1 << 63),
        "invalid page",
    ),
    "the wrong id": (
        lambda f: f.write_int("Q", f.leaf, 0, 77),
        "page 2: its header has page number 77",
    ),
    "overflow beyond the end": (
        lambda f: f.write_int("I", f.leaf, 12, 0xFFFFFFFF),
        "4294967295 overflow pages extend beyond",
    ),
    "overflow into the next page": (
        lambda f: f.write_int("I", f.leaf, 12, 1),
        "page 3 is used twice",
    ),
    "the flags of a freelist": (
        lambda f: f.write_int("H", f.leaf, 8, 0x10),
        "unexpected page flags 0x10",
    ),
    "no flags": (lambda f: f.write_int("H", f.leaf, 8, 0), "unexpected page flags 0x0"),
    "an empty leaf below a branch": (
        lambda f: f.write_int("H", f.leaf, 10, 0),
        "an empty page below",
    ),
    "too many elements": (lambda f: f.write_int("H", f.leaf, 10, 4000), "4000 elements do not fit"),
    "too many children": (
        lambda f: f.write_int("H", f.branch, 10, 65535),
        "65535 elements do not fit",
    ),
    "an element beyond the page": (
        lambda f: f.write_int("I", f.leaf, 16 + 12, 5000),
        r"an element of 4 \+ 5000 bytes",
    ),
    "an element at a huge offset": (
        lambda f: f.write_int("I", f.leaf, 16 + 4, 1 << 31),
        "an element of",
    ),
    "an element within the array": (lambda f: f.write_int("I", f.leaf, 16 + 4, 0), "an element of"),
    "overlapping elements": (
        lambda f: f.write_int("I", f.leaf, 32 + 4, f.read_int("I", f.leaf, 16 + 4) - 16 + 204 - 50),
        "an element of",
    ),
    "a key of a huge size": (
        lambda f: f.write_int("I", f.leaf, 16 + 8, 40000),
        "an element of 40000",
    ),
    "keys out of order": (
        lambda f: f.write_int("B", f.leaf, 32 + f.read_int("I", f.leaf, 32 + 4), 0xFF),
        r"b'.*' follows b'.*'",
    ),
    "leaves out of order": (
        _make_child_pointer_mutation(0, lambda f: f.read_int("Q", f.branch, 16 + 16 + 8)),
        "after|twice",
    ),
    "a bucket within a bucket": (lambda f: f.write_int("I", f.leaf, 16, 1), "is a nested bucket"),
    "a key at the root": (lambda f: f.write_int("I", f.root, 16, 0), "at the root is not a bucket"),
    "an inline bucket of another kind": (
        lambda f: f.data.__setitem__(f.find_offset(b"inline") + 6 + 16 + 8, 1),
        "an inline bucket has unexpected flags 0x1",
    ),
    "an inline bucket cut short": (
        lambda f: f.write_int("I", f.root, 16 + 12, 20),
        "an inline bucket",
    ),
    "a bucket cut short": (
        lambda f: f.write_int("I", f.root, 16 + 12, 7),
        "bucket b'inline' is truncated",
    ),
    "a root in the metas": (lambda f: f.set_meta(root=1), "invalid root page 1"),
    "a root beyond the end": (lambda f: f.set_meta(root=1 << 40), "invalid root page"),
    "a high water mark beyond the file": (lambda f: f.set_meta(high_water=1 << 50), "has only"),
    "a page size of 0": (lambda f: f.set_meta(page_size=0), "invalid page size 0"),
    "a page size of 3000": (lambda f: f.set_meta(page_size=3000), "invalid page size 3000"),
    "a truncated file": (
        lambda f: f.data.__delitem__(slice(-PAGE_SIZE, None)),
        "the file has only",
    ),
    "an empty file": (lambda f: f.data.clear(), "the file is too short"),
    "not bolt": (lambda f: f.data.__setitem__(slice(None), b"x" * 9000), "not a bolt file"),
    "another version": (lambda f: _write_to_both_metas(f, 4, 3), "unknown format version 3"),
    "bad meta checksums": (
        lambda f: _write_to_both_metas(f, 20, 9),
        "the meta page has a wrong checksum",
    ),
}


def _write_to_both_metas(bolt: CorruptibleBoltFile, offset: int, value: int) -> None:
    for page in (0, 1):
        bolt.write_int("I", page, 16 + offset, value)


@pytest.mark.parametrize("corruption", CORRUPTION_CASES)
def test_corrupt_file_is_rejected(tmp_path: Path, corruption: str) -> None:
    bolt = CorruptibleBoltFile(tmp_path / "db")
    assert read_bolt_file(bolt.path) == bolt.content
    corrupt, message = CORRUPTION_CASES[corruption]
    corrupt(bolt)
    bolt.path.write_bytes(bolt.data)
    with pytest.raises(BoltError, match=message):
        read_bolt_file(bolt.path)


def test_single_corrupt_meta_page_is_tolerated(tmp_path: Path) -> None:
    bolt = CorruptibleBoltFile(tmp_path / "db")
    for page in (0, 1):
        data = bytearray(bolt.data)
        data[page * PAGE_SIZE : page * PAGE_SIZE + 200] = bytes(200)
        bolt.path.write_bytes(data)
        assert read_bolt_file(bolt.path) == bolt.content


@parametrize_seeds(300)
def test_random_corruption_never_hangs_or_crashes_reader(tmp_path: Path, seed: int) -> None:
    """After random bytes are changed, the reader must either reject the file or finish reading it.
    It is allowed to return wrong values."""
    bolt = CorruptibleBoltFile(tmp_path / "db")
    rng = random.Random(seed)
    for _ in range(rng.randrange(1, 6)):
        page = rng.choice([0, 1, bolt.root, bolt.branch, bolt.leaf, bolt.leaf + 1])
        offset = page * PAGE_SIZE + rng.randrange(16 * rng.randrange(1, 12))
        bolt.data[offset] = rng.randrange(256)
        if rng.random() < 0.3:
            for page in (0, 1):  # recompute the checksums so that they still match
                offset = page * PAGE_SIZE + 16
                bolt.data[offset + 56 : offset + 64] = fnv1a(
                    bytes(bolt.data[offset : offset + 56])
                ).to_bytes(8, "little")
    bolt.path.write_bytes(bolt.data)
    try:
        content = read_bolt_file(bolt.path)
    except BoltError:
        return
    assert sum(map(len, content.values())) <= sum(map(len, bolt.content.values()))
