"""Compare the hand-written `KeyValue` codec with the protobuf library."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._member.mvcc import kv_codec
from kvorum._wire.pb import mvccpb
from kvorum._wire.pb.varint import encode_varint, read_varint

positive_ints = st.one_of(
    st.integers(1, 300),
    st.integers(2**14 - 2, 2**14 + 2),
    st.integers(2**28 - 2, 2**28 + 2),
    st.integers(1, 2**63 - 1),
)
lengths = st.sampled_from([0, 1, 2, 127, 128, 129, 16383, 16384, 16385, 70000])
leases = st.one_of(st.just(0), st.integers(-(2**63), 2**63 - 1))


@given(lengths, positive_ints, positive_ints, positive_ints, lengths, leases)
def test_record_encoding_matches_protobuf(
    key_length: int, create: int, mod: int, version: int, value_length: int, lease: int
) -> None:
    key, value = (
        b"k" * (key_length or 1),
        b"\x30v" * (value_length // 2) + b"0" * (value_length % 2),
    )
    expected = mvccpb.KeyValue(
        key=key,
        create_revision=create,
        mod_revision=mod,
        version=version,
        value=value,
        lease=lease,
    )
    record = kv_codec.encode_key_value(key, create, mod, version, value, lease)
    assert record == expected.SerializeToString()
    assert kv_codec.decode_key(record) == key
    assert kv_codec.decode_lease_id(record) == lease
    assert kv_codec.decode_create_rev_and_version(record) == (create, version)
    expected.ClearField("value")
    assert kv_codec.strip_value(record) == expected.SerializeToString()


@given(st.integers(0, 2**64 - 1))
def test_varint_round_trips(number: int) -> None:
    encoded = encode_varint(number)
    assert read_varint(b"x" + encoded + b"x", 1) == (number, 1 + len(encoded))


@pytest.mark.parametrize("length", [1, 127, 128, 20000])
def test_tombstone_contains_only_key(length: int) -> None:
    key = b"k" * length
    record = kv_codec.encode_tombstone(key)
    assert record == mvccpb.KeyValue(key=key).SerializeToString()
    assert kv_codec.decode_key(record) == key
    assert kv_codec.strip_value(record) == record
    assert kv_codec.decode_lease_id(record) == 0


def test_empty_record_has_empty_key() -> None:
    assert (kv_codec.decode_key(b""), kv_codec.decode_lease_id(b"")) == (b"", 0)
    assert kv_codec.strip_value(b"") == b""


@pytest.mark.parametrize("record", [b"", kv_codec.encode_tombstone(b"key")])
def test_tombstone_and_empty_record_have_no_create_revision(record: bytes) -> None:
    with pytest.raises((IndexError, AssertionError)):
        kv_codec.decode_create_rev_and_version(record)


def test_value_bytes_are_not_mistaken_for_lease() -> None:
    record = kv_codec.encode_key_value(b"k", 2, 2, 1, b"\x30" + b"\x81" * 8 + b"\x01", 0)
    assert kv_codec.decode_lease_id(record) == 0
