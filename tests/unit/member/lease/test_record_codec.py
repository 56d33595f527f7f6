"""Tests that lease records are encoded in etcd's storage format."""

from __future__ import annotations

import pytest
from google.protobuf.message import DecodeError

from kvorum._common.types import LeaseID
from kvorum._member.lease.record_codec import decode_record, encode_record, encode_record_key
from kvorum._wire.pb import leasepb

SAMPLE_LEASE_ID = LeaseID(0x5A4AA206751F080E)


def test_record_matches_etcd_sample() -> None:
    assert encode_record_key(SAMPLE_LEASE_ID).hex() == "5a4aa206751f080e"
    assert encode_record(SAMPLE_LEASE_ID, 1000, 0).hex() == "088e90fca8e7c0a8a55a10e807"


@pytest.mark.parametrize("id", [1, 127, 128, (1 << 63) - 1, -1, -(1 << 63)])
@pytest.mark.parametrize("ttl", [1, 2, 300, 9_000_000_000])
@pytest.mark.parametrize("remaining", [0, 1, 299, -5])
def test_record_encoding_matches_protobuf(id: int, ttl: int, remaining: int) -> None:
    record = encode_record(LeaseID(id), ttl, remaining)
    message = leasepb.Lease(ID=id, TTL=ttl, RemainingTTL=remaining)
    assert record == message.SerializeToString()
    assert decode_record(record) == (id, ttl, remaining)


def test_record_key_uses_twos_complement() -> None:
    assert encode_record_key(LeaseID(-2)) == b"\xff" * 7 + b"\xfe"


@pytest.mark.parametrize(("id", "ttl"), [(0, 5), (5, 0)])
def test_record_requires_id_and_ttl(id: int, ttl: int) -> None:
    with pytest.raises(AssertionError, match="without"):
        encode_record(LeaseID(id), ttl, 0)


def test_malformed_record_is_rejected() -> None:
    with pytest.raises(DecodeError):
        decode_record(b"\xff\xff")
