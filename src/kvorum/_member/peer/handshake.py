"""The headers that members send with every request, and how they are checked. No I/O.

The error messages and the order of the checks are etcd's, because its members compare some of the
messages.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Final, NamedTuple

from kvorum._common.types import MemberID
from kvorum._member.backend.raw_file_copy import RAW_COPY_FORMAT
from kvorum._member.membership import Version, parse_version
from kvorum.version import ETCD_VERSION, MIN_CLUSTER_VERSION

CLUSTER_ID_HEADER: Final = "X-Etcd-Cluster-ID"
SERVER_FROM_HEADER: Final = "X-Server-From"
SERVER_VERSION_HEADER: Final = "X-Server-Version"
MIN_CLUSTER_VERSION_HEADER: Final = "X-Min-Cluster-Version"
RAFT_TO_HEADER: Final = "X-Raft-To"
PEER_URLS_HEADER: Final = "X-PeerURLs"
DB_FORMAT_HEADER: Final = "X-Kvorum-Database"
"""The format of a database file (`kvorum._member.backend.raw_file_copy.RAW_COPY_FORMAT`). When a
member opens a stream, this header says which format it can use in addition to bbolt's. With a
snapshot, it says which format the file has. etcd ignores this header."""
HISTORY_HEADER: Final = "X-Kvorum-History"
"""The two numbers of the sender's `ClusterLineageID`, separated by a space. etcd ignores this
header."""

INCOMPATIBLE_VERSION: Final = "incompatible version"
CLUSTER_ID_MISMATCH: Final = "cluster ID mismatch"
HISTORY_MISMATCH: Final = "the cluster was restored, and one of the two members is from before that"
REMOVED_MEMBER: Final = "cannot process message from removed member"

_DEFAULT_VERSION: Final = Version(2, 0)
"""The assumed version of a member without this header: etcd 2.0 was the last release that did not
send it."""
# As in Go, leading zeros are allowed, but their number is limited here.
_HEX_ID_PATTERN: Final = re.compile(r"[0-9a-fA-F]{1,64}")
_HISTORY_PATTERN: Final = re.compile(r"([0-9]{1,20}) ([0-9]{1,20})")

MAX_PEER_URLS: Final = 64
"""Maximum number of peer URLs to accept from a member's header. Others are ignored."""


class StreamKind(Enum):
    """The streams from one member to another: ``msgapp`` carries MsgApp, and ``message`` all other
    messages.

    The value is part of the stream's path, ``/raft/stream/<value>/<id of the receiver>``. ``label``
    is the stream's name in etcd's logs.
    """

    MESSAGE = "message"
    MSGAPP = "msgapp"

    @property
    def label(self) -> str:
        return "stream Message" if self is StreamKind.MESSAGE else "stream MsgApp v2"


class ClusterLineageID(NamedTuple):
    """Identifies a cluster's history. Unlike the cluster ID, it changes with every restore.
    `repair.cluster_lineage` explains the fields. A field is 0 if it is unknown."""

    origin: int = 0
    first_revision: int = 0

    def conflicts_with(self, other: ClusterLineageID) -> bool:
        """Whether the log of one member must not be applied to the database of the other."""
        # Members with the same origin share a log. If they were restored from different backups,
        # the majority decides.
        if self.origin == other.origin:
            return False
        revisions = {self.first_revision, other.first_revision} - {0}
        return bool(self.origin and other.origin) or len(revisions) > 1


class LocalIdentity(NamedTuple):
    """How a member identifies itself: its id, its cluster's id, its peer URLs, and the etcd release
    whose protocol it uses. Its ``history`` becomes known while it runs."""

    member_id: MemberID
    cluster_id: int
    urls: tuple[str, ...] = ()
    version: str = ETCD_VERSION
    min_cluster_version: str = MIN_CLUSTER_VERSION
    history: Callable[[], ClusterLineageID] = ClusterLineageID

    @property
    def cluster_id_hex(self) -> str:
        return f"{self.cluster_id:x}"

    def build_request_headers(self) -> dict[str, str]:
        headers = {
            SERVER_FROM_HEADER: f"{self.member_id:x}",
            SERVER_VERSION_HEADER: self.version,
            MIN_CLUSTER_VERSION_HEADER: self.min_cluster_version,
            CLUSTER_ID_HEADER: self.cluster_id_hex,
        }
        if self.urls:
            headers[PEER_URLS_HEADER] = ",".join(self.urls)
        if any(history := self.history()):
            headers[HISTORY_HEADER] = " ".join(map(str, history))
        return headers

    def build_stream_headers(self, to: MemberID) -> dict[str, str]:
        return {
            **self.build_request_headers(),
            RAFT_TO_HEADER: f"{to:x}",
            DB_FORMAT_HEADER: RAW_COPY_FORMAT,
        }


class IncompatibilityReason(NamedTuple):
    """Why the sender of a request is not compatible: ``text`` is the response, and ``reason`` is
    logged."""

    text: str
    reason: str


def check_compatibility(
    identity: LocalIdentity, headers: Mapping[str, str]
) -> IncompatibilityReason | None:
    """Return why the sender of these headers must be rejected, or None if it is compatible.

    Versions are checked first. Only major and minor count, and a malformed version is incompatible.
    Then the cluster ids are compared as text, so ``C1`` and ``c1`` are different. Names in
    ``headers`` are in lower case.
    """
    sender = headers.get(SERVER_FROM_HEADER.lower(), "")
    server_version = _parse_version_header(headers, SERVER_VERSION_HEADER)
    min_cluster = _parse_version_header(headers, MIN_CLUSTER_VERSION_HEADER)
    min_version, local_version = (
        parse_version(identity.min_cluster_version),
        parse_version(identity.version),
    )
    assert min_version is not None
    assert local_version is not None
    if server_version is None or min_cluster is None:
        return IncompatibilityReason(
            INCOMPATIBLE_VERSION, f"remote version is malformed: remote[{sender}]"
        )
    versions = f"remote[{sender}]={server_version}, local={identity.version}"
    if server_version < min_version:
        return IncompatibilityReason(INCOMPATIBLE_VERSION, f"remote version is too low: {versions}")
    if min_cluster > local_version:
        return IncompatibilityReason(INCOMPATIBLE_VERSION, f"local version is too low: {versions}")
    if headers.get(CLUSTER_ID_HEADER.lower(), "") != identity.cluster_id_hex:
        return IncompatibilityReason(CLUSTER_ID_MISMATCH, CLUSTER_ID_MISMATCH)
    match = _HISTORY_PATTERN.fullmatch(headers.get(HISTORY_HEADER.lower(), ""))
    if match and identity.history().conflicts_with(ClusterLineageID(int(match[1]), int(match[2]))):
        return IncompatibilityReason(HISTORY_MISMATCH, HISTORY_MISMATCH)
    return None


def _parse_version_header(headers: Mapping[str, str], name: str) -> Version | None:
    """Return the version in a header, or None if it is malformed."""
    text = headers.get(name.lower(), "")
    return parse_version(text) if text else _DEFAULT_VERSION


def parse_member_id(text: str) -> MemberID | None:
    """Parse a hexadecimal member id. Return None if it is not a valid 64-bit number."""
    if not _HEX_ID_PATTERN.fullmatch(text):
        return None
    value = int(text, 16)
    return MemberID(value) if 0 <= value < 1 << 64 else None


def parse_sender(headers: Mapping[str, str]) -> tuple[MemberID, tuple[str, ...]] | None:
    """Return the sender's id and peer URLs, or None unless the headers contain both."""
    sender = parse_member_id(headers.get(SERVER_FROM_HEADER.lower(), ""))
    urls = headers.get(PEER_URLS_HEADER.lower(), "")
    # Id 0 is not a member.
    if not sender or not urls:
        return None
    return sender, tuple(urls.split(",")[:MAX_PEER_URLS])
