"""What a client sends, as it stands in the log: bytes that every member can read, etcd's too.

protobuf's parser in C takes what Go's refuses. A member of etcd's ends on an entry that it cannot
read, and again at each start.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import raftpb
from kvorum.common.pb.wire import delimited
from tests.harness.embedded import config_of, member_on, op, story
from tests.harness.rpc import ALARM, COMPACT, DELETE_RANGE, LEASE_GRANT, LEASE_REVOKE, PUT, TXN, Rpc
from tests.harness.walfile import ENTRY, read_frames

LONG = b"\xff" * 9 + b"\x7f"
"""-1 as a varint, with bits in its last byte that no number of 64 bits has."""
DELIMITED = (FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_MESSAGE)

DEEP = 40
"""Transactions in each other. upb does not find all unknown fields of more than 31."""

ODD = {
    "an unknown number": b"\x78" + LONG,
    "a tag of five bytes": b"\xf8\x80\x80\x80\0\1",
    "unknown groups": b"\x7b" * 9 + b"\x7c" * 9,
    "an unknown text": b"\x7a\3abc",
}
REQUESTS: list[tuple[Rpc, dict[str, Any]]] = [
    (PUT, {"key": b"k", "value": b"v"}),
    (PUT, {"key": b"k", "value": b"v" * 300}),
    (DELETE_RANGE, {"key": b"gone"}),
    (TXN, {"success": [op("put", key=b"t")]}),
    (COMPACT, {"revision": 2}),
    (LEASE_GRANT, {"ID": 7, "TTL": 60}),
    (LEASE_REVOKE, {"ID": 7}),
    (ALARM, {"action": pb.AlarmRequest.DEACTIVATE, "alarm": pb.NOSPACE}),
]


def check(data: bytes, kind: Any) -> None:
    """Hold a message to all that Go's parser asks for, and to have no field but those of its
    kind."""
    at = 0
    while at < len(data):
        key, at = varint(data, at)
        field = kind.fields_by_number.get(key >> 3)
        assert field is not None, f"{kind.name} has an unknown field {key >> 3}"
        assert key & 7 == (2 if field.type in DELIMITED else 0), (field.name, key & 7)
        number, at = varint(data, at)
        if key & 7 == 2:
            assert at + number <= len(data)
            if field.message_type is not None:
                check(data[at : at + number], field.message_type)
            at += number


def varint(data: bytes, at: int) -> tuple[int, int]:
    """One that is as short as can be."""
    number = shift = 0
    while True:
        byte = data[at]
        number |= (byte & 127) << shift
        at, shift = at + 1, shift + 7
        if byte < 128:
            assert byte or shift == 7, "a varint goes on after its last bit"
            assert number < 1 << 64, "a varint has more than 64 bits"
            return number, at


def logged(folder: str) -> list[bytes]:
    """The requests in a log."""
    found = []
    for path in sorted(Path(folder).glob("*.wal")):
        for frame in read_frames(path):
            entry = raftpb.Entry.FromString(frame.data) if frame.kind == ENTRY else None
            if entry is not None and entry.Type == raftpb.EntryNormal and entry.Data:
                found.append(entry.Data)
    return found


@pytest.mark.parametrize("odd", ODD.values(), ids=list(ODD))
@story
async def test_only_what_all_members_can_read_goes_into_the_log(tmp_path: Path, odd: bytes) -> None:
    """At the end of each request, and within the operation of a transaction."""
    config = config_of(tmp_path)
    async with member_on(config) as (_, client):
        for rpc, fields in REQUESTS:
            message = rpc.request(**fields).SerializeToString()
            await client.unary(rpc.path, message + odd, timeout=20)
        txn = delimited(2, delimited(2, pb.PutRequest(key=b"in").SerializeToString() + odd) + odd)
        for _ in range(DEEP):
            await client.unary(TXN.path, txn, timeout=20)
            txn = delimited(2, delimited(4, txn))
        await client.unary(LEASE_GRANT.path, b"\x08" + LONG + b"\x10\x64", timeout=20)
    entries = logged(config.wal_path)
    assert len(entries) > len(REQUESTS) + 2
    for data in entries:
        check(data, pb.InternalRaftRequest.DESCRIPTOR)
