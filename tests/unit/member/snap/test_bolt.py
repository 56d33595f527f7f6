"""Bolt files: written and read back, taken apart by the layout, and damaged on purpose."""

from __future__ import annotations

import random
import struct
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.bolt.errors import BoltError
from kvorum.common.bolt.layout import decode_meta, fnv1a
from kvorum.common.bolt.reader import BoltFile
from kvorum.member.snap.bolt_writer import write_buckets
from tests.harness.seeds import for_seeds
from tests.unit.member.snap.bolt_layout import read_bolt

PAGE = 4096
Content = dict[bytes, dict[bytes, bytes]]


def write(path: Path, content: Content, *, page_size: int = PAGE) -> None:
    batches = {name: [sorted(items.items())] for name, items in content.items()}
    write_buckets(path, batches, page_size=page_size)


def read(path: Path) -> Content:
    with BoltFile(path) as file:
        content: Content = {name: {} for name in file.buckets()}
        for name, batch in file.batches():
            content[name].update(batch)
        for name, items in content.items():
            assert list(file.items(name)) == sorted(items.items())
    return content


keys = st.binary(min_size=1, max_size=80)
buckets = st.dictionaries(keys, st.binary(max_size=300), max_size=40)


@given(st.dictionaries(keys, buckets, max_size=6), st.sampled_from([1024, 4096, 65536]))
def test_what_is_written_is_read_back(
    tmp_path_factory: pytest.TempPathFactory, content: Content, page_size: int
) -> None:
    path = tmp_path_factory.mktemp("bolt") / "db"
    write(path, content, page_size=page_size)
    assert read(path) == content == read_bolt(path)
    assert path.stat().st_size % page_size == 0


@pytest.fixture(scope="module")
def large() -> Content:
    """Three levels of branches with small pages, values longer than a page, long keys."""
    draw = random.Random(1)
    key = {i.to_bytes(8, "big") + b"_" + bytes(8): draw.randbytes(40) for i in range(20_000)}
    odd = {bytes([i]) * 900: draw.randbytes(20_000) for i in range(1, 40)}
    return {b"key": key, b"odd": odd, b"empty": {}, b"small": {b"a": b"b"}}


def test_deep_trees_and_overflow(tmp_path: Path, large: Content) -> None:
    path = tmp_path / "db"
    write(path, large, page_size=1024)
    assert read_bolt(path) == large
    assert read(path) == large


def test_small_buckets_lie_within_the_root(tmp_path: Path) -> None:
    """Up to a quarter of a page, as bbolt does it."""
    path = tmp_path / "db"
    for extra, pages in ((0, 3), (1, 4)):
        write(path, {b"b": {b"k": bytes(PAGE // 4 - 16 - 16 - 1 + extra)}})
        assert path.stat().st_size == pages * PAGE
        read_bolt(path)
        path.unlink()


def test_both_metas_are_written(tmp_path: Path) -> None:
    path = tmp_path / "db"
    write(path, {b"key": {b"a": b"b"}})
    content = path.read_bytes()
    metas = [decode_meta(content[at + 16 : at + 80]) for at in (0, PAGE)]
    assert [meta.transaction for meta in metas] == [0, 1]
    assert metas[0]._replace(transaction=1) == metas[1]
    with BoltFile(path) as file:
        assert file.meta == metas[1]
        assert file.db_size == len(content)


def test_a_snapshot_may_end_in_its_digest(tmp_path: Path) -> None:
    path = tmp_path / "db"
    write(path, {b"key": {b"a": b"b"}})
    path.write_bytes(path.read_bytes() + bytes(32))
    assert read(path) == {b"key": {b"a": b"b"}}


@pytest.mark.parametrize(
    ("items", "why"),
    [
        ([(b"b", b""), (b"a", b"")], "b'a' follows b'b'"),
        ([(b"a", b""), (b"a", b"")], "b'a' follows b'a'"),
        ([(b"", b"")], "b'' follows b''"),
        ([(b"k" * 32769, b"")], "keys up to 32769 bytes"),
    ],
)
def test_keys_that_bolt_does_not_take(
    tmp_path: Path, items: list[tuple[bytes, bytes]], why: str
) -> None:
    path = tmp_path / "db"
    with pytest.raises(ValueError, match=why):
        write_buckets(path, {b"key": [items]})
    assert not path.exists()


def test_a_file_that_is_there_stays(tmp_path: Path) -> None:
    (tmp_path / "db").write_bytes(b"old")
    with pytest.raises(FileExistsError):
        write_buckets(tmp_path / "db", {})
    assert (tmp_path / "db").read_bytes() == b"old"


def test_a_bucket_needs_a_name(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="b'' follows b''"):
        write_buckets(tmp_path / "db", {b"": []})
    assert not (tmp_path / "db").exists()


def test_items_that_fail_leave_nothing(tmp_path: Path) -> None:
    def batches() -> Iterator[list[tuple[bytes, bytes]]]:
        yield [(b"a", b"b")]
        raise RuntimeError("gone")

    with pytest.raises(RuntimeError):
        write_buckets(tmp_path / "db", {b"key": batches()})
    assert not (tmp_path / "db").exists()


# What is wrong, one thing at a time.


class Patient:
    """A sound file with a branch over leaves, and tools to spoil it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.content: Content = {
            b"inline": {b"a": b"1", b"b": b"2"},
            b"key": {i.to_bytes(4, "big"): bytes(200) for i in range(200)},
        }
        write(path, self.content)
        self.data = bytearray(path.read_bytes())
        meta = decode_meta(self.data[PAGE + 16 : PAGE + 80])
        self.root, self.high = meta.root, meta.high_water
        self.branch = next(page for page in range(2, self.high) if self.get("H", page, 8) == 1)
        self.leaf = 2

    def get(self, form: str, page: int, at: int) -> int:
        return int(struct.unpack_from("<" + form, self.data, page * PAGE + at)[0])

    def set(self, form: str, page: int, at: int, value: int) -> None:
        struct.pack_into("<" + form, self.data, page * PAGE + at, value)

    def set_meta(self, **changes: int) -> None:
        for page in (0, 1):
            at = page * PAGE + 16
            meta = decode_meta(self.data[at : at + 64])._replace(**changes)
            self.data[at : at + 64] = meta.encode()

    def find(self, piece: bytes) -> int:
        return self.data.index(piece)


def _child(at: int, page: Callable[[Patient], int]) -> Callable[[Patient], None]:
    return lambda p: p.set("Q", p.branch, 16 + 16 * at + 8, page(p))


DAMAGE: dict[str, tuple[Callable[[Patient], None], str]] = {
    "a cycle": (_child(3, lambda p: p.branch), "is used twice"),
    "a child used twice": (_child(3, lambda p: p.leaf), "is used twice"),
    "a child in the metas": (_child(3, lambda p: 1), r"invalid page 1 in a file of \d+ pages"),
    "a child beyond the end": (
        _child(3, lambda p: p.high),
        r"invalid page \d+ in a file of \d+ pages",
    ),
    "a child far beyond": (_child(3, lambda p: 1 << 63), "invalid page"),
    "the wrong id": (lambda p: p.set("Q", p.leaf, 0, 77), "page 2: its header has page number 77"),
    "overflow beyond the end": (
        lambda p: p.set("I", p.leaf, 12, 0xFFFFFFFF),
        "4294967295 overflow pages extend beyond",
    ),
    "overflow into the next page": (lambda p: p.set("I", p.leaf, 12, 1), "page 3 is used twice"),
    "the flags of a freelist": (
        lambda p: p.set("H", p.leaf, 8, 0x10),
        "unexpected page flags 0x10",
    ),
    "no flags": (lambda p: p.set("H", p.leaf, 8, 0), "unexpected page flags 0x0"),
    "an empty leaf below a branch": (lambda p: p.set("H", p.leaf, 10, 0), "an empty page below"),
    "too many elements": (lambda p: p.set("H", p.leaf, 10, 4000), "4000 elements do not fit"),
    "too many children": (lambda p: p.set("H", p.branch, 10, 65535), "65535 elements do not fit"),
    "an element beyond the page": (
        lambda p: p.set("I", p.leaf, 16 + 12, 5000),
        r"an element of 4 \+ 5000 bytes",
    ),
    "an element at a far place": (lambda p: p.set("I", p.leaf, 16 + 4, 1 << 31), "an element of"),
    "an element within the array": (lambda p: p.set("I", p.leaf, 16 + 4, 0), "an element of"),
    "elements that share their bytes": (
        lambda p: p.set("I", p.leaf, 32 + 4, p.get("I", p.leaf, 16 + 4) - 16 + 204 - 50),
        "an element of",
    ),
    "a key of a huge size": (lambda p: p.set("I", p.leaf, 16 + 8, 40000), "an element of 40000"),
    "keys out of order": (
        lambda p: p.set("B", p.leaf, 32 + p.get("I", p.leaf, 32 + 4), 0xFF),
        r"b'.*' follows b'.*'",
    ),
    "leaves out of order": (_child(0, lambda p: p.get("Q", p.branch, 16 + 16 + 8)), "after|twice"),
    "a bucket within a bucket": (lambda p: p.set("I", p.leaf, 16, 1), "is a nested bucket"),
    "a key at the root": (lambda p: p.set("I", p.root, 16, 0), "at the root is not a bucket"),
    "an inline bucket of another kind": (
        lambda p: p.data.__setitem__(p.find(b"inline") + 6 + 16 + 8, 1),
        "an inline bucket has unexpected flags 0x1",
    ),
    "an inline bucket cut short": (lambda p: p.set("I", p.root, 16 + 12, 20), "an inline bucket"),
    "a bucket cut short": (
        lambda p: p.set("I", p.root, 16 + 12, 7),
        "bucket b'inline' is truncated",
    ),
    "a root in the metas": (lambda p: p.set_meta(root=1), "invalid root page 1"),
    "a root beyond the end": (lambda p: p.set_meta(root=1 << 40), "invalid root page"),
    "a high water mark beyond the file": (lambda p: p.set_meta(high_water=1 << 50), "has only"),
    "a page size of 0": (lambda p: p.set_meta(page_size=0), "invalid page size 0"),
    "a page size of 3000": (lambda p: p.set_meta(page_size=3000), "invalid page size 3000"),
    "a file cut off": (lambda p: p.data.__delitem__(slice(-PAGE, None)), "the file has only"),
    "an empty file": (lambda p: p.data.clear(), "the file is too short"),
    "no bolt file": (lambda p: p.data.__setitem__(slice(None), b"x" * 9000), "not a bolt file"),
    "another version": (lambda p: _both(p, 4, 3), "unknown format version 3"),
    "checksums of the metas": (lambda p: _both(p, 20, 9), "the meta page has a wrong checksum"),
}


def _both(patient: Patient, at: int, value: int) -> None:
    for page in (0, 1):
        patient.set("I", page, 16 + at, value)


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_file_is_refused(tmp_path: Path, damage: str) -> None:
    patient = Patient(tmp_path / "db")
    assert read(patient.path) == patient.content
    spoil, why = DAMAGE[damage]
    spoil(patient)
    patient.path.write_bytes(patient.data)
    with pytest.raises(BoltError, match=why):
        read(patient.path)


def test_one_damaged_meta_is_not_needed(tmp_path: Path) -> None:
    patient = Patient(tmp_path / "db")
    for page in (0, 1):
        data = bytearray(patient.data)
        data[page * PAGE : page * PAGE + 200] = bytes(200)
        patient.path.write_bytes(data)
        assert read(patient.path) == patient.content


@for_seeds(300)
def test_random_damage_never_hangs_or_surprises(tmp_path: Path, seed: int) -> None:
    """Any bytes changed: the file reads, perhaps with other values, or it is refused."""
    patient = Patient(tmp_path / "db")
    draw = random.Random(seed)
    for _ in range(draw.randrange(1, 6)):
        page = draw.choice([0, 1, patient.root, patient.branch, patient.leaf, patient.leaf + 1])
        at = page * PAGE + draw.randrange(16 * draw.randrange(1, 12))
        patient.data[at] = draw.randrange(256)
        if draw.random() < 0.3:
            for page in (0, 1):  # so that the damage gets past the checksum
                at = page * PAGE + 16
                patient.data[at + 56 : at + 64] = fnv1a(patient.data[at : at + 56]).to_bytes(
                    8, "little"
                )
    patient.path.write_bytes(patient.data)
    try:
        content = read(patient.path)
    except BoltError:
        return
    assert sum(map(len, content.values())) <= sum(map(len, patient.content.values()))
