"""Client requests must be written to the log in a form that every member, including etcd, can
parse.

The C protobuf parser accepts some input that Go rejects. An etcd member crashes on an entry that
it cannot parse, and crashes again on every restart.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor

from harness.embedded_member import (
    async_test,
    make_member_config,
    run_member_with_config,
    txn_op,
)
from harness.grpc_client import (
    ALARM,
    COMPACT,
    DELETE_RANGE,
    LEASE_GRANT,
    LEASE_REVOKE,
    PUT,
    TXN,
    RpcMethod,
)
from harness.polling import HANG_SECONDS
from harness.wal_frames import ENTRY, read_wal_frames
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import raftpb
from kvorum._wire.pb.wire_encoding import encode_delimited

OVERFLOWING_VARINT = b"\xff" * 9 + b"\x7f"
"""The varint encoding of -1, with extra bits set in the last byte so that the value overflows 64
bits."""
LENGTH_DELIMITED_TYPES = (
    FieldDescriptor.TYPE_BYTES,
    FieldDescriptor.TYPE_STRING,
    FieldDescriptor.TYPE_MESSAGE,
)

TXN_NESTING_DEPTH = 40
"""upb, the C protobuf parser, misses some unknown fields if transactions are nested more than 31
levels deep."""

UNKNOWN_FIELDS = {
    "unknown varint": b"\x78" + OVERFLOWING_VARINT,
    "five-byte tag": b"\xf8\x80\x80\x80\0\1",
    "unknown groups": b"\x7b" * 9 + b"\x7c" * 9,
    "unknown string": b"\x7a\3abc",
}
REQUESTS: list[tuple[RpcMethod, dict[str, Any]]] = [
    (PUT, {"key": b"k", "value": b"v"}),
    (PUT, {"key": b"k", "value": b"v" * 300}),
    (DELETE_RANGE, {"key": b"gone"}),
    (TXN, {"success": [txn_op("put", key=b"t")]}),
    (COMPACT, {"revision": 2}),
    (LEASE_GRANT, {"ID": 7, "TTL": 60}),
    (LEASE_REVOKE, {"ID": 7}),
    (ALARM, {"action": pb.AlarmRequest.DEACTIVATE, "alarm": pb.NOSPACE}),
]


def assert_strict_encoding(data: bytes, descriptor: Any) -> None:
    """Assert that Go's parser would accept the message, and that it has no unknown fields."""
    offset = 0
    while offset < len(data):
        tag, offset = read_minimal_varint(data, offset)
        field = descriptor.fields_by_number.get(tag >> 3)
        assert field is not None, f"{descriptor.name} has an unknown field {tag >> 3}"
        assert tag & 7 == (2 if field.type in LENGTH_DELIMITED_TYPES else 0), (field.name, tag & 7)
        number, offset = read_minimal_varint(data, offset)
        if tag & 7 == 2:
            assert offset + number <= len(data)
            if field.message_type is not None:
                assert_strict_encoding(data[offset : offset + number], field.message_type)
            offset += number


def read_minimal_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Decode the varint at `offset` and return (value, next offset). Assert that the varint uses
    the shortest possible encoding."""
    number = shift = 0
    while True:
        byte = data[offset]
        number |= (byte & 127) << shift
        offset, shift = offset + 1, shift + 7
        if byte < 128:
            assert byte or shift == 7, "a varint has trailing zero bytes"
            assert number < 1 << 64, "a varint has more than 64 bits"
            return number, offset


def read_wal_requests(directory: str) -> list[bytes]:
    """Return the serialized requests in a WAL directory."""
    requests = []
    for path in sorted(Path(directory).glob("*.wal")):
        for frame in read_wal_frames(path):
            entry = raftpb.Entry.FromString(frame.data) if frame.kind == ENTRY else None
            if entry is not None and entry.Type == raftpb.EntryNormal and entry.Data:
                requests.append(entry.Data)
    return requests


@pytest.mark.realtime
@pytest.mark.parametrize("unknown_field", UNKNOWN_FIELDS.values(), ids=list(UNKNOWN_FIELDS))
@async_test
async def test_wal_contains_only_requests_that_etcd_can_parse(
    tmp_path: Path, unknown_field: bytes
) -> None:
    """Unknown fields are appended to each request, and to an operation inside a transaction."""
    config = make_member_config(tmp_path)
    async with run_member_with_config(config) as (_, client):
        for rpc, fields in REQUESTS:
            message = rpc.request(**fields).SerializeToString()
            await client.unary(rpc.path, message + unknown_field, timeout=HANG_SECONDS)
        txn = encode_delimited(
            2,
            encode_delimited(2, pb.PutRequest(key=b"in").SerializeToString() + unknown_field)
            + unknown_field,
        )
        for _ in range(TXN_NESTING_DEPTH):
            await client.unary(TXN.path, txn, timeout=HANG_SECONDS)
            txn = encode_delimited(2, encode_delimited(4, txn))
        await client.unary(
            LEASE_GRANT.path, b"\x08" + OVERFLOWING_VARINT + b"\x10\x64", timeout=HANG_SECONDS
        )
    entries = read_wal_requests(config.wal_path)
    assert len(entries) > len(REQUESTS) + 2
    for data in entries:
        assert_strict_encoding(data, pb.InternalRaftRequest.DESCRIPTOR)
