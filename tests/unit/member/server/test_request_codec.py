from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import ANY

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from kvorum._common.types import ANONYMOUS, MemberID, Principal
from kvorum._member.server.consensus.request_codec import (
    REQUEST_TAGS,
    RequestIdGenerator,
    canonicalize_forwarded_entry,
    decode_request,
    decode_request_fast,
    encode_request,
    encode_without_unknown_fields,
)
from kvorum._member.server.kv.request_parser import from_message, parse_canonical
from kvorum._member.server.kv.request_types import KvRequest
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import membershippb
from kvorum._wire.pb.varint import encode_varint, read_varint
from kvorum._wire.pb.wire_encoding import encode_delimited


def test_put_encoding_matches_etcd() -> None:
    """The expected bytes come from the entry for ``put a=b`` in a real etcd log. Only the part
    before the request ID is compared."""
    ids = RequestIdGenerator(MemberID(0xDD596C51BAE75259), 1_700_000_000_000)
    put = pb.PutRequest(key=b"a", value=b"b").SerializeToString()
    data = encode_request("put", put, ids.next_with_varint()[1])
    assert data[:12].hex() == "22060a0161120162a2060a08"
    assert len(data) == 12 + 9


@given(st.integers(0, 2**64 - 1), st.integers(0, 2**41), st.integers(1, 70_000))
def test_request_ids_increment_under_member_prefix(member: int, ms: int, calls: int) -> None:
    ids = RequestIdGenerator(MemberID(member), ms)
    last = 0
    for _ in range(min(calls, 3)):
        last, encoded = ids.next_with_varint()
        assert last >> 48 == member & 0xFFFF
        parsed = pb.RequestHeader.FromString(b"\x08" + encoded)
        assert last == parsed.ID
    assert last & ((1 << 48) - 1) == ((ms & ((1 << 40) - 1)) << 8) + min(calls, 3)


def test_cached_id_encoding_stays_in_sync_with_counter() -> None:
    ids = RequestIdGenerator(MemberID(0x8001), 0)
    for _ in range(20_000):  # enough increments to cause a carry into the ID's upper bits
        request_id, encoded = ids.next_with_varint()
        assert encoded == encode_varint(request_id)
        assert ids.next() == request_id + 1


def test_user_and_auth_revision_go_into_the_header() -> None:
    data = encode_request("put", b"", encode_varint(9), Principal("root", 3))
    parsed = pb.InternalRaftRequest.FromString(data)
    assert (parsed.header.ID, parsed.header.username, parsed.header.auth_revision) == (9, "root", 3)
    assert decode_request(data)[3] == Principal("root", 3)


@pytest.mark.parametrize("kind", sorted(REQUEST_TAGS))
def test_every_request_kind_round_trips(kind: str) -> None:
    """An empty request is encoded as a zero-length field, which must not be confused with a missing
    field."""
    decoded = decode_request(encode_request(kind, b"", encode_varint(77)))
    assert decoded[:2] == (77, kind)


def test_cluster_version_encoding_matches_etcd() -> None:
    """The expected bytes come from an etcd 3.7 log, except for the field order: etcd writes the
    header first, whereas Kvorum writes it last."""
    request = membershippb.ClusterVersionSetRequest(ver="3.7.0")
    data = encode_request("cluster_version_set", request.SerializeToString(), encode_varint(1))
    assert data.hex() == "a251070a05332e372e30" + "a206020801"


def test_legacy_id_field_is_accepted() -> None:
    request = pb.InternalRaftRequest(ID=5, put=pb.PutRequest(key=b"k"))
    request.header.SetInParent()
    decoded = decode_request(request.SerializeToString())
    assert decoded[0] == 5


def encode_decoded(request: Any) -> bytes:
    """Return the canonical bytes of a decoded request, so that requests can be compared."""
    if isinstance(request, KvRequest):
        return request.encoded
    return encode_without_unknown_fields(request)


def decode_and_reencode(data: bytes) -> object:
    request_id, kind, request, principal = decode_request(data)
    return request_id, kind, encode_decoded(request), principal


LARGE_PUT_STRATEGY = st.builds(
    lambda key, size, lease: pb.PutRequest(key=key, value=b"v" * size, lease=lease),
    st.binary(max_size=300),
    st.integers(0, 20_000) | st.integers(2_000_000, 2_200_000),
    st.integers(-(2**63), 2**63 - 1),
)


@given(
    st.sampled_from(sorted(REQUEST_TAGS)),
    LARGE_PUT_STRATEGY,
    st.integers(0, 2**64 - 1),
    st.sampled_from(["", "u", "root"]),
)
def test_fast_decoder_matches_full_decoder(
    kind: str, put: pb.PutRequest, request_id: int, user: str
) -> None:
    message = put.SerializeToString() if kind == "put" else b""
    data = encode_request(
        kind, message, encode_varint(request_id), Principal(user, 3) if user else ANONYMOUS
    )
    fast = decode_request_fast(data)
    if len(REQUEST_TAGS[kind]) > 1:
        assert fast is None
        return
    assert fast is not None
    assert (
        read_varint(data, fast[2])[0],
        fast[0],
        encode_decoded(fast[1]),
        fast[3],
    ) == decode_and_reencode(data)


MALFORMED_HEADER_STRATEGY = st.tuples(st.binary(max_size=8), st.binary(max_size=8)).map(
    lambda parts: b"\x22\x00\xa2\x06%c\x08\x05%b\x12%b" % (3 + sum(map(len, parts)), *parts)
)


@given(
    st.binary(max_size=40)
    | st.binary(max_size=40).map(lambda rest: b"\x22" + rest)
    | MALFORMED_HEADER_STRATEGY
)
def test_fast_decoder_accepts_nothing_that_full_decoder_rejects(data: bytes) -> None:
    try:
        fast = decode_request_fast(data)
    except DecodeError:
        fast = None
    if fast is not None:
        assert (
            read_varint(data, fast[2])[0],
            fast[0],
            encode_decoded(fast[1]),
            fast[3],
        ) == decode_and_reencode(data)


HEADER_FIELDS_STRATEGY = st.sampled_from(
    [b"", b"\x18\3", b"\x18\x83\0", b"\x12\1u", b"\x12\1u\x18\3", b"\x12\0", b"\x78\1", b"\x08\1"]
)


@given(
    st.integers(1, 2**64 - 1).map(encode_varint) | st.just(b"\xff" * 9 + b"\2"),
    HEADER_FIELDS_STRATEGY,
    HEADER_FIELDS_STRATEGY,
)
def test_forwarded_request_header_is_reencoded_canonically(
    request_id: bytes, first: bytes, second: bytes
) -> None:
    """The header may contain unknown, duplicate or non-canonical fields after the ID."""
    header = b"\x08" + request_id + first + second
    data = b"\x22\x06\n\1k\x12\1v" + encode_delimited(100, header)
    try:
        parsed = pb.InternalRaftRequest.FromString(data)
    except DecodeError:
        return
    fast = decode_request_fast(data)
    assert canonicalize_forwarded_entry(
        data, from_message(parsed.put) if fast is None else fast[1]
    ) == encode_without_unknown_fields(parsed)


def test_username_is_not_mistaken_for_part_of_short_id() -> None:
    data = encode_request("put", b"", encode_varint(5), Principal("u", 0))
    assert len(data) < 15
    assert decode_request_fast(data) == ("put", ANY, 6, Principal("u", 0))
    assert decode_request_fast(encode_request("put", b"", encode_varint(5))) == (
        "put",
        ANY,
        6,
        ANONYMOUS,
    )
    assert decode_request_fast(b"\x22" + b"\xff" * 40) is None


def test_entry_must_contain_single_valid_request() -> None:
    with pytest.raises(ValueError, match="not 0"):
        decode_request(encode_delimited(100, b"\x08\x01"))
    ambiguous = pb.InternalRaftRequest(put=pb.PutRequest(), txn=pb.TxnRequest())
    ambiguous.header.ID = 1
    with pytest.raises(ValueError, match="not 2"):
        decode_request(ambiguous.SerializeToString())
    with pytest.raises(DecodeError):
        decode_request(b"\xff")


_ID_STRATEGY = st.integers(0, 2**64 - 1)
# Without a fixed alphabet, Hypothesis builds a Unicode table, which takes 5 seconds in a fresh
# checkout.
_USERNAME_STRATEGY = st.text("a\0é€😀", max_size=3)
_PUT_STRATEGY = st.builds(
    pb.PutRequest,
    key=st.binary(max_size=300),
    value=st.binary(max_size=300),
    lease=st.integers(-(2**63), 2**63 - 1),
    prev_kv=st.booleans(),
)


@given(
    _PUT_STRATEGY,
    st.builds(pb.RequestHeader, ID=_ID_STRATEGY, username=_USERNAME_STRATEGY),
    _ID_STRATEGY,
)
def test_put_decoding_matches_protobuf(
    put: pb.PutRequest, header: pb.RequestHeader, request_id: int
) -> None:
    request = pb.InternalRaftRequest(put=put, header=header, ID=request_id)
    assert decode_and_reencode(request.SerializeToString()) == _build_expected_result(
        request, "put"
    )
    request.ClearField("ID")
    assert decode_and_reencode(request.SerializeToString()) == _build_expected_result(
        request, "put"
    )


@given(_PUT_STRATEGY, _ID_STRATEGY.filter(bool), st.data())
def test_corrupt_put_decoding_matches_protobuf(
    put: pb.PutRequest, request_id: int, data: st.DataObject
) -> None:
    request = pb.InternalRaftRequest(put=put, header=pb.RequestHeader(ID=request_id))
    encoded = bytearray(request.SerializeToString())
    encoded[data.draw(st.integers(0, len(encoded) - 1))] = data.draw(st.integers(0, 255))
    del encoded[data.draw(st.integers(len(encoded) // 2, len(encoded))) :]
    assert _try_decode(decode_and_reencode, bytes(encoded)) == _try_decode(
        _decode_with_protobuf, bytes(encoded)
    )


def _build_expected_result(request: pb.InternalRaftRequest, kind: str) -> object:
    header = request.header
    has_user = header.username or header.auth_revision
    principal = Principal(header.username, header.auth_revision) if has_user else ANONYMOUS
    return header.ID or request.ID, kind, encode_decoded(getattr(request, kind)), principal


def _decode_with_protobuf(data: bytes) -> object:
    request = pb.InternalRaftRequest.FromString(data)
    kinds = [f.name for f, _ in request.ListFields() if f.name in REQUEST_TAGS]
    if len(kinds) != 1:
        raise ValueError(kinds)
    return _build_expected_result(request, kinds[0])


def _try_decode(decode: Callable[[bytes], object], data: bytes) -> object:
    try:
        return decode(data)
    except (ValueError, DecodeError) as error:
        return type(error)


def test_empty_range_end_is_not_logged() -> None:
    """Older etcd members would read it as an open end, and delete more keys than the others."""
    canonical = pb.DeleteRangeRequest(key=b"k").SerializeToString()
    request = pb.DeleteRangeRequest.FromString(canonical + b"\x12\0")
    assert parse_canonical("delete_range", canonical + b"\x12\0") is None
    assert from_message(request).encoded == canonical
