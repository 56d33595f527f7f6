from __future__ import annotations

from collections.abc import Callable
from itertools import product
from typing import Any

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import membershippb
from kvorum.common.pb.wire import delimited, varint
from kvorum.common.types import ANONYMOUS, MemberID, Principal
from kvorum.member.mvcc.kv import read_varint
from kvorum.member.server.consensus.request import (
    TAGS,
    RequestIds,
    decode_plain,
    decode_request,
    encode_for_log,
    encode_request,
    readable_by_all,
)
from kvorum.member.server.kv.puts import PlainPut, parse_put


def test_a_put_has_etcds_bytes() -> None:
    """The sample of a real log: put a=b, up to the id."""
    ids = RequestIds(MemberID(0xDD596C51BAE75259), 1_700_000_000_000)
    put = pb.PutRequest(key=b"a", value=b"b").SerializeToString()
    data = encode_request("put", put, ids.take()[1])
    assert data[:12].hex() == "22060a0161120162a2060a08"
    assert len(data) == 12 + 9


@given(st.integers(0, 2**64 - 1), st.integers(0, 2**41), st.integers(1, 70_000))
def test_ids_count_up_within_the_members_share(member: int, ms: int, calls: int) -> None:
    ids = RequestIds(MemberID(member), ms)
    last = 0
    for _ in range(min(calls, 3)):
        last, encoded = ids.take()
        assert last >> 48 == member & 0xFFFF
        parsed = pb.RequestHeader.FromString(b"\x08" + encoded)
        assert last == parsed.ID
    assert last & ((1 << 48) - 1) == ((ms & ((1 << 40) - 1)) << 8) + min(calls, 3)


def test_the_cached_part_of_an_id_follows_the_count() -> None:
    ids = RequestIds(MemberID(0x8001), 0)
    for _ in range(20_000):  # past one change of the upper bits
        number, encoded = ids.take()
        assert encoded == varint(number)
        assert ids.next() == number + 1


def test_user_and_auth_revision_go_into_the_header() -> None:
    data = encode_request("put", b"", varint(9), Principal("root", 3))
    parsed = pb.InternalRaftRequest.FromString(data)
    assert (parsed.header.ID, parsed.header.username, parsed.header.auth_revision) == (9, "root", 3)
    assert decode_request(data)[3] == Principal("root", 3)


@pytest.mark.parametrize("kind", sorted(TAGS))
def test_every_kind_comes_back(kind: str) -> None:
    """An empty request is a present field without bytes, and must be told from none."""
    decoded = decode_request(encode_request(kind, b"", varint(77)))
    assert decoded[:2] == (77, kind)


def test_a_cluster_version_has_etcds_bytes() -> None:
    """From a log of etcd 3.7: header first there, last here; the fields are the same."""
    request = membershippb.ClusterVersionSetRequest(ver="3.7.0")
    data = encode_request("cluster_version_set", request.SerializeToString(), varint(1))
    assert data.hex() == "a251070a05332e372e30" + "a206020801"


def test_an_old_id_is_taken_too() -> None:
    request = pb.InternalRaftRequest(ID=5, put=pb.PutRequest(key=b"k"))
    request.header.SetInParent()
    decoded = decode_request(request.SerializeToString())
    assert decoded[0] == 5


@given(
    st.binary(min_size=1, max_size=140),
    st.integers(0, 300) | st.integers(16_370, 16_400),
    st.sampled_from([b"", b"\x18\0", b"\x78\1", b"\x12\0", b"\n\1x"]),
)
def test_a_plain_put_is_what_it_would_be_if_encoded_anew(
    key: bytes, size: int, more: bytes
) -> None:
    put = pb.PutRequest(key=key, value=b"v" * size)
    message = put.SerializeToString()
    assert encode_for_log(put) == message
    parsed = parse_put(message)
    assert isinstance(parsed, PlainPut) == (0 < len(key) < 128 and 0 < size < 16_384)
    assert as_message(parsed) == put
    if more and size:
        assert not isinstance(parse_put(message + more), PlainPut)


def as_message(request: Any) -> Any:
    """Return the protobuf object for a `PlainPut`, and any other request unchanged."""
    if not isinstance(request, PlainPut):
        return request
    message = pb.PutRequest(key=request.key, value=request.value)
    assert message.SerializeToString() == request.encoded
    return message


def test_no_other_bytes_pass_for_a_plain_put() -> None:
    """Combine right and wrong tags with lengths that are short, padded, or off by one."""
    lengths = [b"\0", b"\1", b"\2", b"\x80\0", b"\x81\0", b"\x80\1", b"\x81\1", b"\x80\x81\0"]
    contents = [b"", b"\1", b"\x12\1", b"v" * 128, b"v" * 129]
    fields = [b"".join(parts) for parts in product([b"\n", b"\x12", b"\x1a"], lengths, contents)]
    plain = 0
    for data in map(b"".join, product(fields, fields)):
        try:
            expected = pb.PutRequest.FromString(data)
        except DecodeError:
            with pytest.raises(DecodeError):
                parse_put(data)
            continue
        parsed = parse_put(data)
        assert as_message(parsed) == expected
        if isinstance(parsed, PlainPut):
            assert parsed.key
            plain += 1
    assert plain >= 8


PUTS = st.builds(
    lambda key, size, lease: pb.PutRequest(key=key, value=b"v" * size, lease=lease),
    st.binary(max_size=300),
    st.integers(0, 20_000) | st.integers(2_000_000, 2_200_000),
    st.integers(-(2**63), 2**63 - 1),
)


@given(
    st.sampled_from(sorted(TAGS)),
    PUTS,
    st.integers(0, 2**64 - 1),
    st.sampled_from(["", "u", "root"]),
)
def test_the_quick_way_reads_what_the_slow_one_reads(
    kind: str, put: pb.PutRequest, number: int, user: str
) -> None:
    message = put.SerializeToString() if kind == "put" else b""
    data = encode_request(kind, message, varint(number), Principal(user, 3) if user else ANONYMOUS)
    quick = decode_plain(data)
    if len(TAGS[kind]) > 1:
        assert quick is None
        return
    assert quick is not None
    assert (
        read_varint(data, quick[2])[0],
        quick[0],
        as_message(quick[1]),
        quick[3],
    ) == decode_request(data)


HEADERS = st.tuples(st.binary(max_size=8), st.binary(max_size=8)).map(
    lambda parts: b"\x22\x00\xa2\x06%c\x08\x05%b\x12%b" % (3 + sum(map(len, parts)), *parts)
)


@given(st.binary(max_size=40) | st.binary(max_size=40).map(lambda rest: b"\x22" + rest) | HEADERS)
def test_the_quick_way_never_reads_more_than_the_slow_one(data: bytes) -> None:
    try:
        quick = decode_plain(data)
    except DecodeError:
        quick = None
    if quick is not None:
        assert (
            read_varint(data, quick[2])[0],
            quick[0],
            as_message(quick[1]),
            quick[3],
        ) == decode_request(data)


RESTS = st.sampled_from(
    [b"", b"\x18\3", b"\x18\x83\0", b"\x12\1u", b"\x12\1u\x18\3", b"\x12\0", b"\x78\1", b"\x08\1"]
)


@given(st.integers(1, 2**64 - 1).map(varint) | st.just(b"\xff" * 9 + b"\2"), RESTS, RESTS)
def test_what_another_member_logs_is_what_it_would_be_if_encoded_anew(
    number: bytes, one: bytes, other: bytes
) -> None:
    """Whatever stands in the header, after the id or twice."""
    header = b"\x08" + number + one + other
    data = b"\x22\x06\n\1k\x12\1v" + delimited(100, header)
    try:
        parsed = pb.InternalRaftRequest.FromString(data)
    except DecodeError:
        return
    quick = decode_plain(data)
    assert readable_by_all(data, parsed.put if quick is None else quick[1]) == encode_for_log(
        parsed
    )


def test_a_user_is_told_from_the_rest_of_a_short_id() -> None:
    data = encode_request("put", b"", varint(5), Principal("u", 0))
    assert len(data) < 15
    put = pb.PutRequest()
    assert decode_plain(data) == ("put", put, 6, Principal("u", 0))
    assert decode_plain(encode_request("put", b"", varint(5))) == ("put", put, 6, ANONYMOUS)
    assert decode_plain(b"\x22" + b"\xff" * 40) is None


def test_what_is_no_request() -> None:
    with pytest.raises(ValueError, match="not 0"):
        decode_request(delimited(100, b"\x08\x01"))
    two = pb.InternalRaftRequest(put=pb.PutRequest(), txn=pb.TxnRequest())
    two.header.ID = 1
    with pytest.raises(ValueError, match="not 2"):
        decode_request(two.SerializeToString())
    with pytest.raises(DecodeError):
        decode_request(b"\xff")


_IDS = st.integers(0, 2**64 - 1)
# Of all characters Hypothesis makes a table first: 5 seconds in each fresh checkout.
_NAMES = st.text("a\0é€😀", max_size=3)
_PUTS = st.builds(
    pb.PutRequest,
    key=st.binary(max_size=300),
    value=st.binary(max_size=300),
    lease=st.integers(-(2**63), 2**63 - 1),
    prev_kv=st.booleans(),
)


@given(_PUTS, st.builds(pb.RequestHeader, ID=_IDS, username=_NAMES), _IDS)
def test_a_put_is_decoded_as_protobuf_would(
    put: pb.PutRequest, header: pb.RequestHeader, request_id: int
) -> None:
    whole = pb.InternalRaftRequest(put=put, header=header, ID=request_id)
    assert decode_request(whole.SerializeToString()) == _with_principal(whole, "put")
    whole.ClearField("ID")
    assert decode_request(whole.SerializeToString()) == _with_principal(whole, "put")


@given(_PUTS, _IDS.filter(bool), st.data())
def test_a_damaged_put_is_taken_as_protobuf_would(
    put: pb.PutRequest, request_id: int, data: st.DataObject
) -> None:
    whole = pb.InternalRaftRequest(put=put, header=pb.RequestHeader(ID=request_id))
    encoded = bytearray(whole.SerializeToString())
    encoded[data.draw(st.integers(0, len(encoded) - 1))] = data.draw(st.integers(0, 255))
    del encoded[data.draw(st.integers(len(encoded) // 2, len(encoded))) :]
    assert _decoded(decode_request, bytes(encoded)) == _decoded(_by_protobuf, bytes(encoded))


def _with_principal(request: pb.InternalRaftRequest, kind: str) -> object:
    header = request.header
    named = header.username or header.auth_revision
    principal = Principal(header.username, header.auth_revision) if named else ANONYMOUS
    return header.ID or request.ID, kind, getattr(request, kind), principal


def _by_protobuf(data: bytes) -> object:
    request = pb.InternalRaftRequest.FromString(data)
    kinds = [f.name for f, _ in request.ListFields() if f.name in TAGS]
    if len(kinds) != 1:
        raise ValueError(kinds)
    return _with_principal(request, kinds[0])


def _decoded(decode: Callable[[bytes], object], data: bytes) -> object:
    try:
        return decode(data)
    except (ValueError, DecodeError) as error:
        return type(error)
