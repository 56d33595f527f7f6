"""Tests that every entry that passes validation can be applied, no matter what a peer proposes."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import message_factory

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.membership import ClusterMember
from kvorum._member.raft.codec import encode_conf_change
from kvorum._member.raft.types import ConfChange, ConfChangeType, Entry, EntryType
from kvorum._member.server.consensus.request_codec import REQUEST_TAGS, encode_request
from kvorum._member.server.errors import ApplyError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import is_repeated
from kvorum._wire.pb.varint import encode_varint
from kvorum._wire.pb.wire_encoding import encode_delimited, encode_tag
from tests.unit.member.server.applier_harness import ApplierHarness, make_bootstrap_entry

REQUEST_COUNT = 3000
PEER_ID = MemberID(77)


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[ApplierHarness]:
    harness = ApplierHarness(tmp_path / "m")
    harness.apply([make_bootstrap_entry()])
    yield harness
    harness.close()


def make_normal_entry(data: bytes) -> Entry:
    return Entry(data=data)


def make_conf_change_entry(kind: ConfChangeType, member: int, context: bytes = b"") -> Entry:
    change = ConfChange(kind, MemberID(member), context)
    return Entry(Term(0), Index(0), *encode_conf_change(change))


def generate_random_message(rng: random.Random, message_type: Any, depth: int = 0) -> Any:
    """Generate a message with random fields, including values that the client API rejects."""
    message = message_type()
    for field in message_type.DESCRIPTOR.fields:
        if rng.random() < 0.4 or depth > 4:
            continue
        if field.message_type is not None:
            inner = message_factory.GetMessageClass(field.message_type)
            children = [
                generate_random_message(rng, inner, depth + 1) for _ in range(rng.randrange(3))
            ]
            if is_repeated(field):
                getattr(message, field.name).extend(children)
            elif children:
                getattr(message, field.name).CopyFrom(children[0])
            continue
        value: Any = rng.choice([0, 1, 1, 2, 3, 9, 100])
        if field.type == field.TYPE_BOOL:
            value = value == 1
        elif field.type == field.TYPE_BYTES:
            value = rng.choice([b"", b"a", b"b", b"\0"])
        elif field.type == field.TYPE_STRING:
            value = rng.choice(["", "3.6.0", "9.0.0", "x"])
        if is_repeated(field):
            value = [value]
            getattr(message, field.name).extend(value)
        else:
            setattr(message, field.name, value)
    return message


@pytest.mark.parametrize("seed", [1, 2])
def test_validated_entries_can_be_applied(harness: ApplierHarness, seed: int) -> None:
    """Covers random requests of every type, including internal ones. Some have one byte
    corrupted."""
    rng = random.Random(seed)
    fields = pb.InternalRaftRequest.DESCRIPTOR.fields_by_name
    rejected = 0
    for number in range(REQUEST_COUNT):
        kind = rng.choice(sorted(REQUEST_TAGS))
        request = generate_random_message(
            rng, message_factory.GetMessageClass(fields[kind].message_type)
        )
        data = bytearray(
            encode_request(kind, request.SerializeToString(), encode_varint(number + 1))
        )
        if rng.random() < 0.2:
            data[rng.randrange(len(data))] = rng.randrange(256)
        entry = Entry(Term(2), Index(harness.applier.index + 1), data=bytes(data))
        try:
            entry.local = harness.applier.validate_entry(entry)
        except ApplyError:
            rejected += 1
        else:
            harness.apply([entry])
            harness.run_pending_compactions()
    assert REQUEST_COUNT / 10 < rejected < REQUEST_COUNT * 2 / 3


PEER_MEMBER = ClusterMember(PEER_ID, ("http://x:1",))
V2_ATTRIBUTES_PUT = encode_delimited(2, b"PUT") + encode_delimited(3, b"/0/members/4d/attributes")


@pytest.mark.parametrize(
    "entry",
    [
        make_normal_entry(b"\xff\xffgarbage"),
        make_normal_entry(b"\x22\x03\x0a\x09k"),
        make_normal_entry(encode_delimited(4, b"") + encode_delimited(5, b"")),
        make_normal_entry(encode_delimited(100, b"")),
        make_normal_entry(
            encode_tag(1, 0)
            + encode_varint(5)
            + encode_delimited(2, b"PUT")
            + encode_delimited(3, b"/1/mine")
        ),
        make_normal_entry(
            encode_tag(1, 0) + encode_varint(5) + V2_ATTRIBUTES_PUT + encode_delimited(4, b"[]")
        ),
        make_normal_entry(
            encode_tag(1, 0)
            + encode_varint(5)
            + V2_ATTRIBUTES_PUT
            + encode_delimited(4, b'{"clientURLs":7}')
        ),
        make_normal_entry(
            encode_request("cluster_version_set", encode_delimited(1, b"99.0.0"), encode_varint(1))
        ),
        Entry(type=EntryType.CONF_CHANGE, data=b"\xff"),
        Entry(type=EntryType.CONF_CHANGE_V2),
        make_conf_change_entry(ConfChangeType.ADD_NODE, 5),
        make_conf_change_entry(ConfChangeType.ADD_NODE, 5, b'{"id":5,"peerURLs":7}'),
        make_conf_change_entry(ConfChangeType.ADD_NODE, 5, PEER_MEMBER.to_json()),
        make_conf_change_entry(ConfChangeType.ADD_NODE, 0, b'{"id":0,"peerURLs":["http://x:1"]}'),
        make_conf_change_entry(ConfChangeType.UPDATE_NODE, 5, b"[" * 100_000),
    ],
)
def test_unappliable_entry_is_rejected(harness: ApplierHarness, entry: Entry) -> None:
    with pytest.raises(ApplyError):
        harness.applier.validate_entry(entry)


def test_entry_is_decoded_once(harness: ApplierHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    put = pb.PutRequest(key=b"k").SerializeToString()
    entry = Entry(Term(2), Index(2), data=encode_request("put", put, encode_varint(1)))
    entry.local = harness.applier.validate_entry(entry)
    monkeypatch.setattr(type(harness.proposer), "decode_and_match_entry", None)
    assert harness.apply([entry]).counts == {"put": 1}
    assert entry.local is None
