"""Tests that a snapshot's messages do not depend on the chunks in which its file is read."""

from __future__ import annotations

import hashlib
import random
from itertools import pairwise

import pytest

from kvorum._member.api.rpc.snapshot import BLOCK_BYTES, _SnapshotEncoder
from kvorum._wire.pb import etcdserverpb as pb


@pytest.mark.parametrize("version", ["", "3.7.0"])
@pytest.mark.parametrize("cut_count", [0, 2, 40])
@pytest.mark.parametrize("size", [1, BLOCK_BYTES, 3 * BLOCK_BYTES, 3 * BLOCK_BYTES + 1])
def test_messages_match_protobuf(size: int, cut_count: int, version: str, seed: int) -> None:
    rng = random.Random(seed)
    file = rng.randbytes(size)
    cuts = [0, *sorted(rng.choices(range(size), k=cut_count)), size]
    encoder = _SnapshotEncoder(size, version)
    messages = [m for start, end in pairwise(cuts) for m in encoder.encode_chunk(file[start:end])]
    expected = [
        pb.SnapshotResponse(
            remaining_bytes=max(0, size - start - BLOCK_BYTES),
            blob=file[start : start + BLOCK_BYTES],
            version=version,
        )
        for start in range(0, size, BLOCK_BYTES)
    ]
    expected.append(pb.SnapshotResponse(blob=hashlib.sha256(file).digest(), version=version))
    assert [*messages, encoder.encode_checksum()] == [m.SerializeToString() for m in expected]


def test_file_of_the_wrong_size_gets_no_checksum() -> None:
    encoder = _SnapshotEncoder(10, "")
    encoder.encode_chunk(bytes(9))
    with pytest.raises(AssertionError, match="never sent"):
        encoder.encode_checksum()
    with pytest.raises(AssertionError, match="too many"):
        encoder.encode_chunk(bytes(2))
