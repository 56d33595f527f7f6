"""Requests to the JSON gateway, good and bad ones, and what of the answers must be the same.

Most are made from the table of methods and the messages' descriptors: every path with bodies that
are wrong as a whole, every field with values of each kind. The rest are stories with a meaning.
"""

from __future__ import annotations

import http.client
import json
import re
from base64 import b64encode
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from kvorum.member.api.methods import METHODS, MethodKind, Rpc

SECONDS: Final = 20.0
Headers = dict[str, str]


@dataclass(frozen=True, slots=True)
class Asked:
    """One request."""

    path: str
    body: str = "{}"
    verb: str = "POST"
    headers: Headers = field(default_factory=dict)


WRONG_BODIES: Final = ("", "null", "[]", "7", '"x"', "{", '{"a":1,}', '{"a":NaN}', "\x01", "{}}")
"""What is no message, or nearly: an empty body is an empty message, what follows one is ignored."""

VALUES: Final = {
    FieldDescriptor.CPPTYPE_INT64: (
        *("7", '"7"', "1e1", '"1e1"', "7.0", "1.5", '""', '" 7"', "true", "null", "[]", '"x"'),
        *("9223372036854775807", "9223372036854775808", "1e999999999", '"07"', "-1"),
    ),
    FieldDescriptor.CPPTYPE_UINT64: ("7", '"7"', "-1", "18446744073709551616", "{}"),
    FieldDescriptor.CPPTYPE_BOOL: ("true", "false", '"true"', "1", "null"),
    FieldDescriptor.CPPTYPE_ENUM: ("0", "1", "77", '"NOBODY"', "true", '"0"', "1.5"),
    FieldDescriptor.CPPTYPE_STRING: (
        *('"YQ=="', '"YQ"', '"_-8"', '"_+8"', '"!"', '"Y"', "5", "null"),
        *('"YWI=\\n"', '"YWI=\\n\\n\\n\\n"', '"YWJj\\r\\nZG"', '"YWJj\\nZGVm"'),
    ),
    FieldDescriptor.CPPTYPE_MESSAGE: ("{}", "null", "[]", "7", "[{}]", "[null]"),
}

UNTIDY: Final = (
    *("/v3//kv/../kv/range", "/v3", "/v3?a=b", "/v3/", "/v3/.", "//v3/kv/range", "//", "//version"),
    *(
        "/a/../v3/kv/range?a=b",
        "/v3/../version",
        "/%2fv3/kv/range",
        "/version/",
        "//a%20b",
        "//<a>",
    ),
)
"""Paths that lead elsewhere, or nearly."""

_MEANT: Final = re.compile(
    "Cluster|Maintenance|Auth/Auth|Lock/Lock|Campaign|LeaseGrant|LeaseLeases"
)
"""Methods that would do something, wait, or tell what two servers never have in common."""


_OF_ETCD: Final = [rpc for rpc in METHODS.values() if rpc.service != "insightpb.Insight"]


def by_path() -> Iterator[Asked]:
    """Every path with what no message looks like, and by verbs that it does not take."""
    for rpc in _OF_ETCD:
        for path in rpc.gateway:
            yield Asked(path, verb="GET", body="")
            yield Asked(path, verb="PUT")
            yield Asked(path + "/")
            if rpc.kind is not MethodKind.UNARY:
                continue
            harmless = not _MEANT.search(rpc.path)
            bodies = WRONG_BODIES if harmless else [b for b in WRONG_BODIES if b not in ("", "{}}")]
            for body in bodies:
                yield Asked(path, body)


def by_field() -> Iterator[Asked]:
    """Every field of every request that may be sent at random, with each kind of value."""
    for rpc in _OF_ETCD:
        if rpc.gateway and rpc.kind is MethodKind.UNARY and not _MEANT.search(rpc.path):
            yield from _of_fields(rpc)


def _of_fields(rpc: Rpc) -> Iterator[Asked]:
    path = rpc.gateway[-1]
    for one in rpc.request.DESCRIPTOR.fields:
        values = VALUES.get(one.cpp_type, ())
        for value in values:
            yield Asked(path, f'{{"{one.name}":{value}}}')
        yield Asked(path, f'{{"{one.json_name}":{values[0]}}}')
        yield Asked(path, f'{{"{one.name}":{values[0]},"{one.json_name}":{values[0]}}}')


def b64(text: str) -> str:
    return b64encode(text.encode()).decode()


def stories() -> Iterator[Asked]:
    """Requests with a meaning, in an order that matters."""
    for key in ("a", "b", "dir/é", "\x00"):
        yield _ask("/v3/kv/put", key=b64(key), value=b64(key * 3), prev_kv=True)
    yield _ask("/v3/kv/put", key=b64("a"), value=b64("new"), prevKv=True)
    everything = {"key": "AA==", "range_end": "AA=="}
    yield _ask("/v3/kv/range", **everything)
    yield _ask("/v3beta/kv/range", **everything, limit=1, sort_order="DESCEND", sort_target=2)
    yield _ask("/v3/kv/range", **everything, keysOnly=True, count_only=False)
    yield _ask("/v3/kv/range", **everything, revision="99999")
    compare = {"key": b64("a"), "target": "VERSION", "version": "2"}
    ranged = {"requestRange": {"key": b64("a")}}
    put = {"request_put": {"key": b64("c"), "value": b64("1")}}
    nested = {"request_txn": {"compare": [compare], "success": [ranged], "failure": [put]}}
    yield _ask("/v3/kv/txn", compare=[compare], success=[ranged, put, nested])
    yield _ask("/v3/kv/txn", success=[put, put])
    yield _ask("/v3/kv/txn", success=[{"request_put": put["request_put"], **ranged}])
    yield _ask("/v3/kv/txn", success=[{}, None])
    yield _ask("/v3/lease/grant", ID="900", TTL="600")
    yield _ask("/v3/lease/grant", ID="900", TTL="600")
    yield _ask("/v3/kv/put", key=b64("leased"), lease=900)
    yield _ask("/v3/kv/lease/leases")
    yield _ask("/v3/lease/keepalive", ID=900)
    yield Asked("/v3/lease/keepalive", '{"ID":900} {"ID":"901"} nonsense')
    yield Asked("/v3/lease/keepalive", "nonsense")
    yield _ask("/v3/lock/lock", name=b64("lock"), lease="900")
    yield _ask("/v3/lock/lock", name=b64("lock"), lease="900")
    yield _ask("/v3/lock/lock", name=b64("lock"), lease="901")
    yield _ask("/v3/election/campaign", name=b64("e"), lease="900", value=b64("me"))
    yield _ask("/v3/election/campaign", name=b64("e"), lease="900", value=b64("me again"))
    leader = {"name": b64("e"), "key": b64("e/384"), "rev": "1", "lease": "900"}
    yield _ask("/v3/election/leader", name=b64("e"))
    yield _ask("/v3/election/proclaim", leader=leader, value=b64("not me"))
    yield _ask("/v3/election/resign", leader=leader)
    yield _ask("/v3/election/leader", name=b64("nobody"))
    yield _ask("/v3/lock/unlock", key=b64("lock/384"))
    yield _ask("/v3/lease/revoke", ID=900)
    yield _ask("/v3/lease/revoke", ID=900)
    yield _ask("/v3/lease/timetolive", ID=900, keys=True)
    yield _ask("/v3/kv/compaction", revision=3)
    yield _ask("/v3/kv/range", **everything, revision=2)
    yield _ask("/v3/cluster/member/list")
    yield _ask("/v3/maintenance/status")
    yield _ask("/v3/maintenance/defragment")
    yield _ask("/v3/maintenance/alarm", action="GET")
    yield _ask("/v3/nothing")
    for path in UNTIDY:
        yield _ask(path, **everything)
        yield Asked(path, verb="GET")
    yield Asked("/v3/kv/range", verb="OPTIONS", headers={"Origin": "http://a"})
    for name, value in (
        *(("Grpc-Timeout", "1x"), ("Grpc-Timeout", "1n"), ("Grpc-Timeout", "20S")),
        *(("Grpc-Metadata-Foo", "bar"), ("Grpc-Metadata-Foo-Bin", "!!"), ("Grpc-Metadata-Te", "x")),
        *(("Content-Type", "text/plain"), ("Authorization", "garbage"), ("Accept", "text/html")),
    ):
        yield Asked("/v3/kv/range", json.dumps(everything), headers={name: value})


def _ask(path: str, **fields: Any) -> Asked:
    return Asked(path, json.dumps(fields))


# Answers

_VARYING: Final = frozenset(
    (
        *("cluster_id", "member_id", "raft_term", "leader"),
        *("dbSize", "dbSizeInUse", "raftIndex", "raftAppliedIndex", "raftTerm", "hash", "token"),
    )
)
"""Fields whose values two servers never have in common."""
_GO_WORDS: Final = re.compile(
    r"proto:|syntax error|invalid character|unexpected EOF|exceeded max|json:"
)
"""What the reference says about JSON that is malformed. Ours may be clearer."""
MALFORMED: Final = {"code": 3, "message": "malformed"}
"""What stands for that in a comparison."""


@dataclass(frozen=True, slots=True)
class Answer:
    """What must be the same."""

    status: int
    headers: Headers
    body: Any


class Asker:
    """Sends requests over one connection after the other."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.token = ""

    def ask(self, asked: Asked) -> Answer:
        return answer_of(*self._send(asked))

    def raw(self, asked: Asked) -> Any:
        """The whole answer."""
        return json.loads(self._send(asked)[1])

    def _send(self, asked: Asked) -> tuple[http.client.HTTPResponse, str]:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=SECONDS)
        headers = dict(asked.headers)
        if self.token:
            headers.setdefault("Authorization", self.token)
        try:
            connection.request(asked.verb, asked.path, asked.body.encode("latin-1"), headers)
            reply = connection.getresponse()
            return reply, reply.read().decode()
        finally:
            connection.close()


def answer_of(reply: http.client.HTTPResponse, text: str) -> Answer:
    """What of an answer must be the same on two servers."""
    told = {name.lower(): value for name, value in reply.getheaders()}
    told.pop("date", None)
    if "content-length" in told:
        told["content-length"] = "some"  # ids have more digits or fewer
    return Answer(reply.status, told, [same_part(line) for line in text.splitlines() if line])


def same_part(line: str) -> Any:
    """What of a line must be the same."""
    try:
        found = json.loads(line)
    except ValueError:
        return line
    return _masked(found)


def _masked(value: Any) -> Any:
    if isinstance(value, list):
        return [_masked(item) for item in value]
    if not isinstance(value, dict):
        return value
    if value.get("code") == 3 and _GO_WORDS.search(value["message"]):
        return MALFORMED
    if "kv" not in value and "leader" in value and isinstance(value["leader"], dict):
        return {name: _masked(item) for name, item in value.items()}
    if "peerURLs" in value:
        return "a member"
    if "grantedTTL" in value and "keys" in value:
        value = {**value, "keys": sorted(value["keys"])}  # etcd keeps them in a map
    return {name: "some" if name in _VARYING else _masked(item) for name, item in value.items()}


def is_malformed(answer: Answer) -> bool:
    """Whether the reference found the JSON malformed, in whose words."""
    return bool(answer.body) and answer.body[0] == MALFORMED
