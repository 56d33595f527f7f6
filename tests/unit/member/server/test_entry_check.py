"""Whatever another member proposes: what is let into the log can be applied."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import message_factory

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb.wire import delimited, tag, varint
from kvorum.common.types import Index, MemberID, Term
from kvorum.member.membership import ClusterMember
from kvorum.member.raft.codec import encode_conf_change
from kvorum.member.raft.types import ConfChange, ConfChangeType, Entry, EntryType
from kvorum.member.server.consensus.request import TAGS, encode_request
from kvorum.member.server.errors import CannotApply
from tests.unit.member.server.applier_kit import Bench, first_entry

REQUESTS = 3000
THEM = MemberID(77)


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    bench = Bench(tmp_path / "m")
    bench.apply([first_entry()])
    yield bench
    bench.close()


def normal(data: bytes) -> Entry:
    return Entry(data=data)


def change(kind: ConfChangeType, member: int, context: bytes = b"") -> Entry:
    what = ConfChange(kind, MemberID(member), context)
    return Entry(Term(0), Index(0), *encode_conf_change(what))


def message_of(chance: random.Random, kind: Any, depth: int = 0) -> Any:
    """Any fields, with values that clients are refused as well as with others."""
    message = kind()
    for field in kind.DESCRIPTOR.fields:
        if chance.random() < 0.4 or depth > 4:
            continue
        if field.message_type is not None:
            inner = message_factory.GetMessageClass(field.message_type)
            many = [message_of(chance, inner, depth + 1) for _ in range(chance.randrange(3))]
            if field.is_repeated:
                getattr(message, field.name).extend(many)
            elif many:
                getattr(message, field.name).CopyFrom(many[0])
            continue
        value: Any = chance.choice([0, 1, 1, 2, 3, 9, 100])
        if field.type == field.TYPE_BOOL:
            value = value == 1
        elif field.type == field.TYPE_BYTES:
            value = chance.choice([b"", b"a", b"b", b"\0"])
        elif field.type == field.TYPE_STRING:
            value = chance.choice(["", "3.6.0", "9.0.0", "x"])
        if field.is_repeated:
            value = [value]
            getattr(message, field.name).extend(value)
        else:
            setattr(message, field.name, value)
    return message


@pytest.mark.parametrize("seed", [1, 2])
def test_what_is_admitted_can_be_applied(bench: Bench, seed: int) -> None:
    """Of all kinds, those that are never asked by clients too, and damaged ones."""
    chance = random.Random(seed)
    fields = pb.InternalRaftRequest.DESCRIPTOR.fields_by_name
    refused = 0
    for number in range(REQUESTS):
        kind = chance.choice(sorted(TAGS))
        request = message_of(chance, message_factory.GetMessageClass(fields[kind].message_type))
        data = bytearray(encode_request(kind, request.SerializeToString(), varint(number + 1)))
        if chance.random() < 0.2:
            data[chance.randrange(len(data))] = chance.randrange(256)
        entry = Entry(Term(2), Index(bench.applier.index + 1), data=bytes(data))
        try:
            entry.local = bench.applier.examine(entry)
        except CannotApply:
            refused += 1
        else:
            bench.apply([entry])
            bench.compact_all()
    assert REQUESTS / 10 < refused < REQUESTS * 2 / 3


PEER = ClusterMember(THEM, ("http://x:1",))
V2 = delimited(2, b"PUT") + delimited(3, b"/0/members/4d/attributes")


@pytest.mark.parametrize(
    "entry",
    [
        normal(b"\xff\xffgarbage"),
        normal(b"\x22\x03\x0a\x09k"),
        normal(delimited(4, b"") + delimited(5, b"")),
        normal(delimited(100, b"")),
        normal(tag(1, 0) + varint(5) + delimited(2, b"PUT") + delimited(3, b"/1/mine")),
        normal(tag(1, 0) + varint(5) + V2 + delimited(4, b"[]")),
        normal(tag(1, 0) + varint(5) + V2 + delimited(4, b'{"clientURLs":7}')),
        normal(encode_request("cluster_version_set", delimited(1, b"99.0.0"), varint(1))),
        Entry(type=EntryType.CONF_CHANGE, data=b"\xff"),
        Entry(type=EntryType.CONF_CHANGE_V2),
        change(ConfChangeType.ADD_NODE, 5),
        change(ConfChangeType.ADD_NODE, 5, b'{"id":5,"peerURLs":7}'),
        change(ConfChangeType.ADD_NODE, 5, PEER.to_json()),
        change(ConfChangeType.ADD_NODE, 0, b'{"id":0,"peerURLs":["http://x:1"]}'),
        change(ConfChangeType.UPDATE_NODE, 5, b"[" * 100_000),
    ],
)
def test_what_nobody_could_apply(bench: Bench, entry: Entry) -> None:
    with pytest.raises(CannotApply):
        bench.applier.examine(entry)


def test_an_entry_is_decoded_once(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    put = pb.PutRequest(key=b"k").SerializeToString()
    entry = Entry(Term(2), Index(2), data=encode_request("put", put, varint(1)))
    entry.local = bench.applier.examine(entry)
    monkeypatch.setattr(type(bench.proposer), "recognise", None)
    assert bench.apply([entry]).counts == {"put": 1}
    assert entry.local is None
