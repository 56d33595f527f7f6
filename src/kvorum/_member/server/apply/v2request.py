"""Reads the two kinds of requests that etcd 3.5 still logs in the format of its v2 API.

With these entries, a member that runs etcd 3.5 publishes its name and client URLs, and the leader
sets the cluster version. Entries with any other v2 request are rejected.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from kvorum._common.gocompat.json import parse_json, parse_string_list
from kvorum._common.types import MemberID
from kvorum._member.membership import RaftCluster
from kvorum._member.membership.cluster import check_version_supported
from kvorum._wire.pb.varint import read_varint

_ATTRIBUTES_PATH_PATTERN: Final = re.compile(r"/0/members/([0-9a-f]{1,16})/attributes")
_VERSION_PATH: Final = "/0/version"
_V2_PREFIX_PATTERN: Final = re.compile(rb"\x08[\x80-\xff]{0,9}[\x00-\x7f]\x12", re.DOTALL)
_METHOD_FIELD, _PATH_FIELD, _VALUE_FIELD = 2, 3, 4  # field numbers


def is_v2_request(data: bytes) -> bool:
    """Whether an entry contains a v2 request, which is not wrapped in an InternalRaftRequest. Both
    start with an id in field 1. In a v2 request, the method follows as field 2. InternalRaftRequest
    does not use that number, so that the two can be distinguished."""
    return _V2_PREFIX_PATTERN.match(data) is not None


class MemberAttributes(NamedTuple):
    """The name and client URLs that a member publishes."""

    member: MemberID
    name: str
    client_urls: tuple[str, ...]


def parse_v2_request(data: bytes) -> MemberAttributes | str:
    """Return what a v2 request sets: the attributes of a member, or the cluster version.

    Raises:
        ValueError: the data is corrupt, or contains a different request.
    """
    fields = _parse_bytes_fields(data)
    method, path = fields.get(_METHOD_FIELD, b"").decode(), fields.get(_PATH_FIELD, b"").decode()
    value = fields.get(_VALUE_FIELD, b"").decode()
    # The v2 API was a tree of keys, and etcd kept its information about the cluster under /0.
    if method == "PUT" and path == _VERSION_PATH:
        check_version_supported(value)
        return value
    # For example ``/0/members/8e9e05c52164694d/attributes``.
    match = _ATTRIBUTES_PATH_PATTERN.fullmatch(path)
    if method != "PUT" or match is None:
        raise ValueError(f"unsupported v2 request: {method} {path}")
    attributes = parse_json(value)
    if not isinstance(attributes, dict):
        raise ValueError(f"invalid member attributes in a v2 request: {value[:200]}")
    urls = parse_string_list(attributes.get("clientURLs"))
    return MemberAttributes(MemberID(int(match[1], 16)), str(attributes.get("name", "")), urls)


def apply_v2_request(data: bytes, cluster: RaftCluster) -> None:
    """Apply a v2 request. Raise ValueError in the same cases as `parse_v2_request`."""
    parsed = parse_v2_request(data)
    if isinstance(parsed, str):
        cluster.set_version(parsed)
    else:
        cluster.set_attributes(*parsed)


def _parse_bytes_fields(data: bytes) -> dict[int, bytes]:
    """Return the length-delimited fields of a protobuf message, by number. Varint fields are
    skipped."""
    fields: dict[int, bytes] = {}
    position = 0
    try:
        while position < len(data):
            key, position = read_varint(data, position)
            number, wire_type = key >> 3, key & 7
            if wire_type not in (0, 2):
                raise ValueError(
                    f"a log entry has the unsupported wire type {wire_type}: {data[:64]!r}"
                )
            value, position = read_varint(data, position)
            if wire_type == 2:
                if position + value > len(data):
                    raise ValueError(f"a log entry ends within field {number}: {data[:64]!r}")
                fields[number] = data[position : position + value]
                position += value
    except IndexError:
        raise ValueError(f"a log entry has a broken varint: {data[:64]!r}") from None
    return fields
