"""The headers that members send with every request, and how they are checked. No I/O.

The error messages and the order of the checks are etcd's, because its members compare some of the
messages.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Final, NamedTuple

from kvorum.common.types import MemberID
from kvorum.member.backend.image import FORMAT
from kvorum.member.membership import Version, parse_version
from kvorum.version import ETCD_VERSION, MIN_CLUSTER_VERSION

CLUSTER_ID: Final = "X-Etcd-Cluster-ID"
SERVER_FROM: Final = "X-Server-From"
SERVER_VERSION: Final = "X-Server-Version"
MIN_CLUSTER: Final = "X-Min-Cluster-Version"
RAFT_TO: Final = "X-Raft-To"
PEER_URLS: Final = "X-PeerURLs"
IMAGES: Final = "X-Kvorum-Database"
"""The format of a database file (`kvorum.member.backend.image.FORMAT`). When a member opens a
stream, this header says which format it can use in addition to bbolt's. With a snapshot, it says
which format the file has. etcd ignores this header."""
HISTORY: Final = "X-Kvorum-History"
"""The two numbers of the sender's `HistoryID`, separated by a space. etcd ignores this header."""

INCOMPATIBLE_VERSION: Final = "incompatible version"
CLUSTER_ID_MISMATCH: Final = "cluster ID mismatch"
HISTORY_MISMATCH: Final = "the cluster was restored, and one of the two members is from before that"
REMOVED_MEMBER: Final = "cannot process message from removed member"

_NO_HEADER: Final = Version(2, 0)
"""The assumed version of a member without this header: etcd 2.0 was the last release that did not
send it."""
# As in Go, leading zeros are allowed, but their number is limited here.
_HEX: Final = re.compile(r"[0-9a-fA-F]{1,64}")
_HISTORY: Final = re.compile(r"([0-9]{1,20}) ([0-9]{1,20})")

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


class HistoryID(NamedTuple):
    """Unlike the cluster ID, this changes with every restore. `repair.history` explains the fields.
    0 means that one is unknown."""

    origin: int = 0
    first_revision: int = 0

    def conflicts_with(self, other: HistoryID) -> bool:
        """Whether the log of one member must not be applied to the database of the other."""
        # These get the same log. If they were restored from different backups, a majority decides.
        if self.origin == other.origin:
            return False
        revisions = {self.first_revision, other.first_revision} - {0}
        return bool(self.origin and other.origin) or len(revisions) > 1


class Identity(NamedTuple):
    """How a member identifies itself: its id, its cluster's id, its peer URLs, and the etcd release
    whose protocol it uses. Its ``history`` becomes known while it runs."""

    local: MemberID
    cluster_id: int
    urls: tuple[str, ...] = ()
    version: str = ETCD_VERSION
    min_cluster: str = MIN_CLUSTER_VERSION
    history: Callable[[], HistoryID] = HistoryID

    @property
    def cluster_text(self) -> str:
        return f"{self.cluster_id:x}"

    def request_headers(self) -> dict[str, str]:
        headers = {
            SERVER_FROM: f"{self.local:x}",
            SERVER_VERSION: self.version,
            MIN_CLUSTER: self.min_cluster,
            CLUSTER_ID: self.cluster_text,
        }
        if self.urls:
            headers[PEER_URLS] = ",".join(self.urls)
        if any(history := self.history()):
            headers[HISTORY] = " ".join(map(str, history))
        return headers

    def stream_headers(self, to: MemberID) -> dict[str, str]:
        return {**self.request_headers(), RAFT_TO: f"{to:x}", IMAGES: FORMAT}


class Incompatibility(NamedTuple):
    """Why the sender of a request is not compatible: ``text`` is the response, and ``reason`` is
    logged."""

    text: str
    reason: str


def check_compatibility(us: Identity, headers: Mapping[str, str]) -> Incompatibility | None:
    """Return why the sender of these headers must be rejected, or None if it is compatible.

    Versions are checked first. Only major and minor count, and a malformed version is incompatible.
    Then the cluster ids are compared as text, so ``C1`` and ``c1`` are different. Names in
    ``headers`` are in lower case.
    """
    sender = headers.get(SERVER_FROM.lower(), "")
    server = _version(headers, SERVER_VERSION)
    min_cluster = _version(headers, MIN_CLUSTER)
    lowest, own = parse_version(us.min_cluster), parse_version(us.version)
    assert lowest is not None
    assert own is not None
    if server is None or min_cluster is None:
        return Incompatibility(
            INCOMPATIBLE_VERSION, f"remote version is malformed: remote[{sender}]"
        )
    versions = f"remote[{sender}]={server}, local={us.version}"
    if server < lowest:
        return Incompatibility(INCOMPATIBLE_VERSION, f"remote version is too low: {versions}")
    if min_cluster > own:
        return Incompatibility(INCOMPATIBLE_VERSION, f"local version is too low: {versions}")
    if headers.get(CLUSTER_ID.lower(), "") != us.cluster_text:
        return Incompatibility(CLUSTER_ID_MISMATCH, CLUSTER_ID_MISMATCH)
    numbers = _HISTORY.fullmatch(headers.get(HISTORY.lower(), ""))
    if numbers and us.history().conflicts_with(HistoryID(int(numbers[1]), int(numbers[2]))):
        return Incompatibility(HISTORY_MISMATCH, HISTORY_MISMATCH)
    return None


def _version(headers: Mapping[str, str], name: str) -> Version | None:
    """Return the version in a header, or None if it is malformed."""
    text = headers.get(name.lower(), "")
    return parse_version(text) if text else _NO_HEADER


def parse_id(text: str) -> MemberID | None:
    """Parse a hexadecimal member id. Return None if it is not a valid 64-bit number."""
    if not _HEX.fullmatch(text):
        return None
    value = int(text, 16)
    return MemberID(value) if 0 <= value < 1 << 64 else None


def sender_of(headers: Mapping[str, str]) -> tuple[MemberID, tuple[str, ...]] | None:
    """Return the sender's id and peer URLs, or None unless the headers contain both."""
    sender = parse_id(headers.get(SERVER_FROM.lower(), ""))
    urls = headers.get(PEER_URLS.lower(), "")
    # Id 0 is not a member.
    if not sender or not urls:
        return None
    return sender, tuple(urls.split(",")[:MAX_PEER_URLS])
