"""Tests that exporting a backend produces the expected bolt file and uses bounded memory."""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum._member.backend import Backend, Bucket, CorruptRecordError, ReadView, ViewClosedError
from kvorum._member.backend.bucket import INDEX_OWNER_KEY
from kvorum._member.backend.bulk_load import write_database
from kvorum._member.snap import bolt_export
from kvorum._member.snap.bolt_export import BoltExporter
from kvorum._member.snap.bolt_writer import write_bolt_file
from tests.unit.member.snap.reference_bolt_parser import parse_bolt_file

BucketContents = dict[Bucket, dict[bytes, bytes]]

# Exclude this internal key, because it is never exported. Hypothesis could otherwise generate it,
# since it also tries constants that it finds in the source code.
key_strategy = st.binary(min_size=1, max_size=30).filter(lambda key: key != INDEX_OWNER_KEY)
content_strategy = st.dictionaries(
    st.sampled_from(Bucket), st.dictionaries(key_strategy, st.binary(max_size=2000), max_size=60)
)


def make_large_content() -> BucketContents:
    """Return buckets that need three levels of branch pages. Some values span several pages, and
    some keys exceed LMDB's size limit."""
    rng = random.Random(5)
    revisions = {i.to_bytes(8, "big") + b"_" + bytes(8): rng.randbytes(60) for i in range(9000)}
    for key in list(revisions)[2000:2100]:
        revisions[key] = rng.randbytes(20_000)
    return {
        Bucket.KEY: revisions,
        Bucket.AUTH_USERS: {bytes([i]) * 600: b"user" for i in range(1, 200)},
        Bucket.META: {b"consistent_index": bytes(8)},
    }


def create_backend_and_view(path: Path, content: BucketContents) -> tuple[Backend, ReadView]:
    batches = [(bucket, sorted(items.items())) for bucket, items in content.items()]
    write_database(path, batches)
    backend = Backend(path)
    return backend, backend.read_view()


def export_to_bytes(path: Path, content: BucketContents, *, page_size: int) -> bytes:
    backend, view = create_backend_and_view(path, content)
    with view:
        export = BoltExporter(view, page_size=page_size, yield_gil=lambda: None)
        size = export.size
        data = b"".join(export.iter_chunks())
    backend.close()
    assert len(data) == size
    return data


def assert_export_matches_writer(directory: Path, content: BucketContents, page_size: int) -> None:
    data = export_to_bytes(directory / "kvorum.mdb", content, page_size=page_size)
    buckets = {b.encode(): [sorted(content.get(b, {}).items())] for b in sorted(Bucket)}
    write_bolt_file(directory / "db", buckets, page_size=page_size)
    assert data == (directory / "db").read_bytes()
    assert parse_bolt_file(directory / "db") == {b.encode(): content.get(b, {}) for b in Bucket}


@settings(max_examples=25)
@given(content_strategy, st.sampled_from([1024, 4096]))
@pytest.mark.slow
def test_export_matches_file_written_from_same_items(
    tmp_path_factory: pytest.TempPathFactory, content: BucketContents, page_size: int
) -> None:
    assert_export_matches_writer(tmp_path_factory.mktemp("export"), content, page_size)


def test_export_releases_gil_periodically(tmp_path: Path) -> None:
    pauses: list[None] = []
    backend, view = create_backend_and_view(tmp_path / "kvorum.mdb", make_large_content())
    with view:
        export = BoltExporter(view, yield_gil=lambda: pauses.append(None))
        sizing_pauses = len(pauses)
        for _ in export.iter_chunks():
            pass
    backend.close()
    assert sizing_pauses >= 9200 / bolt_export.ITEMS_PER_BATCH
    assert len(pauses) == 2 * sizing_pauses


@pytest.mark.parametrize(("spare_bytes", "is_kept"), [(0, True), (-1, False), (-2 << 20, False)])
def test_file_is_kept_in_memory_only_if_it_fits(
    tmp_path: Path, spare_bytes: int, is_kept: bool
) -> None:
    backend, view = create_backend_and_view(tmp_path / "kvorum.mdb", make_large_content())
    with view:
        expected = b"".join(BoltExporter(view).iter_chunks())
        pauses: list[None] = []
        max_bytes = len(expected) + spare_bytes
        export = BoltExporter(view, yield_gil=lambda: pauses.append(None), max_kept_bytes=max_bytes)
        pauses.clear()
        assert export.size == len(expected)
        assert b"".join(export.iter_chunks()) == expected
    backend.close()
    assert bool(pauses) != is_kept  # only reading the view pauses


@pytest.mark.parametrize("max_kept_bytes", [0, 1 << 20, 1 << 30])
def test_damaged_record_is_found_before_anything_is_sent(
    tmp_path: Path, max_kept_bytes: int
) -> None:
    path, content = tmp_path / "kvorum.mdb", make_large_content()
    write_database(path, [(Bucket.KEY, sorted(content[Bucket.KEY].items()))])
    record = list(content[Bucket.KEY].values())[-2]
    path.write_bytes(path.read_bytes().replace(record, record[::-1]))
    with (
        closing(Backend(path)) as backend,
        backend.read_view() as view,
        pytest.raises(CorruptRecordError),
    ):
        BoltExporter(view, max_kept_bytes=max_kept_bytes)


def test_export_fails_if_view_is_closed(tmp_path: Path) -> None:
    backend, view = create_backend_and_view(tmp_path / "kvorum.mdb", make_large_content())
    chunks: Iterator[bytes] = BoltExporter(view, yield_gil=lambda: None).iter_chunks()
    next(chunks)
    view.close()
    with pytest.raises(ViewClosedError):
        list(chunks)
    backend.close()


_MEASURE_MEMORY_SCRIPT = """
import sys
from pathlib import Path
from kvorum._member.backend import Backend
from kvorum._member.snap.bolt_export import BoltExporter

def peak():
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM"))

backend = Backend(Path(sys.argv[1]))
view = backend.read_view()
before = peak()
size = sum(map(len, BoltExporter(view, yield_gil=lambda: None).iter_chunks()))
print(size, peak() - before)
"""


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc")
@pytest.mark.parametrize("value_size", [300, 1 << 20])
def test_memory_does_not_grow_with_the_database(tmp_path: Path, value_size: int) -> None:
    """The measured memory usage includes memory-mapped pages, because they count toward the
    resident set size."""
    path = tmp_path / "kvorum.mdb"
    value = bytes(value_size)
    revisions = range((150 << 20) // value_size)
    write_database(
        path, ((Bucket.KEY, [(i.to_bytes(8, "big") + b"_" + bytes(8), value)]) for i in revisions)
    )
    result = subprocess.run(
        [sys.executable, "-c", _MEASURE_MEMORY_SCRIPT, str(path)],
        capture_output=True,
        text=True,
        check=True,
    )
    size, extra_kib = map(int, result.stdout.split())
    assert size > 150 << 20
    assert extra_kib < 50 << 10
