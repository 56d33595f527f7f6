"""Compares entry sizes with those computed by the protobuf library, and tests the size limit on
batches."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum._member.raft.entry_size import (
    entries_size,
    entry_size,
    payload_size,
    slice_entries_by_size,
)
from kvorum._member.raft.types import NO_LIMIT, Entry, EntryType
from kvorum._wire.pb import raftpb


def compute_protobuf_size(entry: Entry) -> int:
    """Return the entry's size as etcd 3.7 computes it. The type field is omitted for normal
    entries, and the data field is omitted if it is empty."""
    pb = raftpb.Entry(Term=entry.term, Index=entry.index)
    if entry.type:
        pb.Type = entry.type
    if entry.data:
        pb.Data = entry.data
    return pb.ByteSize()


@st.composite
def entry_batches(draw: st.DrawFn) -> list[Entry]:
    """Generate consecutive entries whose terms never decrease. In many batches, all entries have
    the same size and type."""
    first_index = draw(st.sampled_from([1, 120, 16380, 1 << 40]) | st.integers(1, 1 << 62))
    term = draw(st.sampled_from([1, 126, 16382]))
    uniform = draw(st.booleans())
    entries = []
    for offset in range(draw(st.integers(0, 12))):
        term += 0 if uniform else draw(st.integers(0, 1))
        size = 10 if uniform else draw(st.sampled_from([0, 1, 126, 127, 128, 129, 16400]))
        entry_type = EntryType.NORMAL if uniform else draw(st.sampled_from(EntryType))
        entries.append(Entry(term, first_index + offset, entry_type, b"x" * size))
    return entries


@given(entry_batches())
def test_entry_sizes_match_protobuf(entries):
    assert [entry_size(e) for e in entries] == [compute_protobuf_size(e) for e in entries]
    assert entries_size(entries) == sum(compute_protobuf_size(e) for e in entries)
    assert payload_size(entries) == sum(len(e.data) for e in entries)


@given(entry_batches(), st.integers(0, 40000), st.data())
def test_slice_by_size_returns_longest_prefix_that_fits(entries, limit, data):
    start = data.draw(st.integers(0, len(entries)))
    stop = data.draw(st.integers(start, len(entries)))
    taken = slice_entries_by_size(entries, start, stop, limit)
    assert taken == entries[start : start + len(taken)]
    assert bool(taken) == (start < stop)
    if len(taken) > 1:
        assert entries_size(taken) <= limit
    if len(taken) < stop - start:
        assert entries_size(entries[start : start + len(taken) + 1]) > limit


def test_slice_by_size_spans_multiple_pages():
    entries = [Entry(1, index, data=b"x" * 10) for index in range(1, 5001)]
    size = entries_size(entries[:3000])
    assert len(slice_entries_by_size(entries, 0, 5000, size)) == 3000
    assert len(slice_entries_by_size(entries, 0, 5000, size - 1)) == 2999
    assert len(slice_entries_by_size(entries, 0, 5000, NO_LIMIT)) == 5000
    assert slice_entries_by_size(entries, 0, 5000, entries_size(entries)) == entries
    assert slice_entries_by_size(entries, 0, 2048, size) == entries[:2048]
