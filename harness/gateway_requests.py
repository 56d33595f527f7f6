"""Requests for comparing Kvorum's JSON gateway with etcd's, and helpers that normalize the
responses.

Most requests are generated from the method table and the message descriptors. They send invalid
bodies to every path, and set every field to values of each type. The remaining requests form a
handwritten scenario.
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

from kvorum._member.api.method_table import METHODS, MethodSpec, StreamingKind

REQUEST_TIMEOUT_SECONDS: Final = 20.0
Headers = dict[str, str]


@dataclass(frozen=True, slots=True)
class GatewayRequest:
    """An HTTP request to the gateway."""

    path: str
    body: str = "{}"
    verb: str = "POST"
    headers: Headers = field(default_factory=dict)


EDGE_CASE_BODIES: Final = (
    "",
    "null",
    "[]",
    "7",
    '"x"',
    "{",
    '{"a":1,}',
    '{"a":NaN}',
    "\x01",
    "{}}",
)
"""Invalid bodies, plus two valid edge cases: an empty body, and trailing data after a message."""

VALUES_BY_TYPE: Final = {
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

UNNORMALIZED_PATHS: Final = (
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
"""Paths that the server redirects to their normalized form, plus similar-looking paths that it does
not redirect."""

_UNSAFE_METHODS: Final = re.compile(
    "Cluster|Maintenance|Auth/Auth|Lock/Lock|Campaign|LeaseGrant|LeaseLeases"
)
"""Methods that have side effects, block, or return server-specific data."""


_ETCD_RPCS: Final = [rpc for rpc in METHODS.values() if rpc.service != "insightpb.Insight"]


def generate_path_requests() -> Iterator[GatewayRequest]:
    """Yield requests for every path, with invalid bodies and unsupported HTTP methods."""
    for rpc in _ETCD_RPCS:
        for path in rpc.gateway_paths:
            yield GatewayRequest(path, verb="GET", body="")
            yield GatewayRequest(path, verb="PUT")
            yield GatewayRequest(path + "/")
            if rpc.kind is not StreamingKind.UNARY:
                continue
            harmless = not _UNSAFE_METHODS.search(rpc.path)
            bodies = (
                EDGE_CASE_BODIES
                if harmless
                else [b for b in EDGE_CASE_BODIES if b not in ("", "{}}")]
            )
            for body in bodies:
                yield GatewayRequest(path, body)


def generate_field_requests() -> Iterator[GatewayRequest]:
    """Yield requests that try various values for every field, skipping `_UNSAFE_METHODS`."""
    for rpc in _ETCD_RPCS:
        if (
            rpc.gateway_paths
            and rpc.kind is StreamingKind.UNARY
            and not _UNSAFE_METHODS.search(rpc.path)
        ):
            yield from _generate_rpc_field_requests(rpc)


def _generate_rpc_field_requests(rpc: MethodSpec) -> Iterator[GatewayRequest]:
    path = rpc.gateway_paths[-1]
    for descriptor in rpc.request.DESCRIPTOR.fields:
        values = VALUES_BY_TYPE.get(descriptor.cpp_type, ())
        for value in values:
            yield GatewayRequest(path, f'{{"{descriptor.name}":{value}}}')
        yield GatewayRequest(path, f'{{"{descriptor.json_name}":{values[0]}}}')
        yield GatewayRequest(
            path, f'{{"{descriptor.name}":{values[0]},"{descriptor.json_name}":{values[0]}}}'
        )


def encode_base64(text: str) -> str:
    return b64encode(text.encode()).decode()


def generate_scenario_requests() -> Iterator[GatewayRequest]:
    """Yield a realistic sequence of requests, which must be sent in order."""
    for key in ("a", "b", "dir/é", "\x00"):
        yield _build_request(
            "/v3/kv/put", key=encode_base64(key), value=encode_base64(key * 3), prev_kv=True
        )
    yield _build_request(
        "/v3/kv/put", key=encode_base64("a"), value=encode_base64("new"), prevKv=True
    )
    all_keys = {"key": "AA==", "range_end": "AA=="}
    yield _build_request("/v3/kv/range", **all_keys)
    yield _build_request(
        "/v3beta/kv/range", **all_keys, limit=1, sort_order="DESCEND", sort_target=2
    )
    yield _build_request("/v3/kv/range", **all_keys, keysOnly=True, count_only=False)
    yield _build_request("/v3/kv/range", **all_keys, revision="99999")
    compare = {"key": encode_base64("a"), "target": "VERSION", "version": "2"}
    range_op = {"requestRange": {"key": encode_base64("a")}}
    put = {"request_put": {"key": encode_base64("c"), "value": encode_base64("1")}}
    nested = {"request_txn": {"compare": [compare], "success": [range_op], "failure": [put]}}
    yield _build_request("/v3/kv/txn", compare=[compare], success=[range_op, put, nested])
    yield _build_request("/v3/kv/txn", success=[put, put])
    yield _build_request("/v3/kv/txn", success=[{"request_put": put["request_put"], **range_op}])
    yield _build_request("/v3/kv/txn", success=[{}, None])
    yield _build_request("/v3/lease/grant", ID="900", TTL="600")
    yield _build_request("/v3/lease/grant", ID="900", TTL="600")
    yield _build_request("/v3/kv/put", key=encode_base64("leased"), lease=900)
    yield _build_request("/v3/kv/lease/leases")
    yield _build_request("/v3/lease/keepalive", ID=900)
    yield GatewayRequest("/v3/lease/keepalive", '{"ID":900} {"ID":"901"} nonsense')
    yield GatewayRequest("/v3/lease/keepalive", "nonsense")
    yield _build_request("/v3/lock/lock", name=encode_base64("lock"), lease="900")
    yield _build_request("/v3/lock/lock", name=encode_base64("lock"), lease="900")
    yield _build_request("/v3/lock/lock", name=encode_base64("lock"), lease="901")
    yield _build_request(
        "/v3/election/campaign", name=encode_base64("e"), lease="900", value=encode_base64("me")
    )
    yield _build_request(
        "/v3/election/campaign",
        name=encode_base64("e"),
        lease="900",
        value=encode_base64("me again"),
    )
    leader = {"name": encode_base64("e"), "key": encode_base64("e/384"), "rev": "1", "lease": "900"}
    yield _build_request("/v3/election/leader", name=encode_base64("e"))
    yield _build_request("/v3/election/proclaim", leader=leader, value=encode_base64("not me"))
    yield _build_request("/v3/election/resign", leader=leader)
    yield _build_request("/v3/election/leader", name=encode_base64("nobody"))
    yield _build_request("/v3/lock/unlock", key=encode_base64("lock/384"))
    yield _build_request("/v3/lease/revoke", ID=900)
    yield _build_request("/v3/lease/revoke", ID=900)
    yield _build_request("/v3/lease/timetolive", ID=900, keys=True)
    yield _build_request("/v3/kv/compaction", revision=3)
    yield _build_request("/v3/kv/range", **all_keys, revision=2)
    yield _build_request("/v3/cluster/member/list")
    yield _build_request("/v3/maintenance/status")
    yield _build_request("/v3/maintenance/defragment")
    yield _build_request("/v3/maintenance/alarm", action="GET")
    yield _build_request("/v3/nothing")
    for path in UNNORMALIZED_PATHS:
        yield _build_request(path, **all_keys)
        yield GatewayRequest(path, verb="GET")
    yield GatewayRequest("/v3/kv/range", verb="OPTIONS", headers={"Origin": "http://a"})
    for name, value in (
        *(("Grpc-Timeout", "1x"), ("Grpc-Timeout", "1n"), ("Grpc-Timeout", "20S")),
        *(("Grpc-Metadata-Foo", "bar"), ("Grpc-Metadata-Foo-Bin", "!!"), ("Grpc-Metadata-Te", "x")),
        *(("Content-Type", "text/plain"), ("Authorization", "garbage"), ("Accept", "text/html")),
    ):
        yield GatewayRequest("/v3/kv/range", json.dumps(all_keys), headers={name: value})


def _build_request(path: str, **fields: Any) -> GatewayRequest:
    return GatewayRequest(path, json.dumps(fields))


# Responses

_SERVER_SPECIFIC_FIELDS: Final = frozenset(
    (
        *("cluster_id", "member_id", "raft_term", "leader"),
        *("dbSize", "dbSizeInUse", "raftIndex", "raftAppliedIndex", "raftTerm", "hash", "token"),
    )
)
"""Fields whose values differ between servers."""
_GO_PARSE_ERROR: Final = re.compile(
    r"proto:|syntax error|invalid character|unexpected EOF|exceeded max|json:"
)
"""Matches etcd's errors for malformed JSON. Kvorum may word them differently."""
MALFORMED: Final = {"code": 3, "message": "malformed"}
"""The placeholder that replaces etcd's JSON parse errors in comparisons."""


@dataclass(frozen=True, slots=True)
class NormalizedResponse:
    """The parts of a response that must be identical on both servers."""

    status: int
    headers: Headers
    body: Any


class GatewayClient:
    """Sends each request on a new connection."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.token = ""

    def fetch_normalized(self, request: GatewayRequest) -> NormalizedResponse:
        return normalize_response(*self._send_request(request))

    def fetch_json(self, request: GatewayRequest) -> Any:
        """Return the parsed response body without normalizing it."""
        return json.loads(self._send_request(request)[1])

    def _send_request(self, request: GatewayRequest) -> tuple[http.client.HTTPResponse, str]:
        connection = http.client.HTTPConnection(
            "127.0.0.1", self._port, timeout=REQUEST_TIMEOUT_SECONDS
        )
        headers = dict(request.headers)
        if self.token:
            headers.setdefault("Authorization", self.token)
        try:
            connection.request(request.verb, request.path, request.body.encode("latin-1"), headers)
            reply = connection.getresponse()
            return reply, reply.read().decode()
        finally:
            connection.close()


def normalize_response(reply: http.client.HTTPResponse, text: str) -> NormalizedResponse:
    """Return a response with its server-specific values masked."""
    headers = {name.lower(): value for name, value in reply.getheaders()}
    headers.pop("date", None)
    if "content-length" in headers:
        # The length differs between servers, because their IDs can have different numbers of
        # digits.
        headers["content-length"] = "some"
    return NormalizedResponse(
        reply.status, headers, [normalize_line(line) for line in text.splitlines() if line]
    )


def normalize_line(line: str) -> Any:
    """Parse a line of JSON and mask its server-specific values. Return other text unchanged."""
    try:
        parsed = json.loads(line)
    except ValueError:
        return line
    return _mask_variable_fields(parsed)


def _mask_variable_fields(value: Any) -> Any:
    if isinstance(value, list):
        return [_mask_variable_fields(item) for item in value]
    if not isinstance(value, dict):
        return value
    if value.get("code") == 3 and _GO_PARSE_ERROR.search(value["message"]):
        return MALFORMED
    if "kv" not in value and "leader" in value and isinstance(value["leader"], dict):
        return {name: _mask_variable_fields(item) for name, item in value.items()}
    if "peerURLs" in value:
        return "a member"
    if "grantedTTL" in value and "keys" in value:
        value = {**value, "keys": sorted(value["keys"])}  # etcd's order is random
    return {
        name: "some" if name in _SERVER_SPECIFIC_FIELDS else _mask_variable_fields(item)
        for name, item in value.items()
    }


def is_malformed(response: NormalizedResponse) -> bool:
    """Return whether a response is one of etcd's errors for malformed JSON."""
    return bool(response.body) and response.body[0] == MALFORMED


def is_equivalent_response(expected: NormalizedResponse, actual: NormalizedResponse) -> bool:
    """Return whether two responses are equal, ignoring the wording of JSON parse errors."""
    if is_malformed(expected) and actual.body and isinstance(actual.body[0], dict):
        return (actual.status, actual.headers, actual.body[0]["code"]) == (
            expected.status,
            expected.headers,
            3,
        )
    return actual == expected
