"""Lets members request a hash of each other's data, at the path ``/members/hashkv`` as in etcd."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvorum.common import errors
from kvorum.common.errors import EtcdError
from kvorum.common.h2.server.http import (
    HttpRequest,
    HttpResponse,
    text_response,
)
from kvorum.common.jsontext import parse_json
from kvorum.common.log import get_logger
from kvorum.common.types import MemberID, Revision
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.mvcc.hash import KeyValueHash
from kvorum.member.mvcc.store import Store
from kvorum.member.peer.handshake import CLUSTER_ID
from kvorum.member.peer.http_client import HttpClient, HttpReply

HASH_PATH: Final = "/members/hashkv"

MAX_HASHES: Final = 16
"""Number of requests that are served at the same time. Each of them reads the whole database."""
MAX_REPLY: Final = 64 << 10
"""Maximum size of a response, in bytes."""
MISMATCH: Final = "cluster ID mismatch"

_JSON: Final = ("Content-Type", "application/json")
_MIN_INT64: Final = -(1 << 63)
_MAX_INT64: Final = (1 << 63) - 1

lg = get_logger()


class HashRoute:
    """Serves the requests of other members. Revision 0, or none, means the latest one."""

    def __init__(self, cluster: RaftCluster, store: Store) -> None:
        self._cluster = cluster
        self._store = store
        self._places = asyncio.Semaphore(MAX_HASHES)

    async def handle(self, request: HttpRequest) -> HttpResponse:
        given = request.header(CLUSTER_ID.lower())
        # As in etcd, the header is optional, but must be correct if it is present.
        if given and given != f"{self._cluster.id:x}":
            return text_response(412, MISMATCH)
        try:
            revision = _int64(_parsed(request.body), "revision")
        except ValueError:
            return text_response(400, "error unmarshalling request")
        if self._places.locked():
            return text_response(503, errors.RequestTooManyRequests.message)
        try:
            # The hash is computed in a thread, while the event loop continues.
            async with self._places:
                found, current = await self._store.hash_kv(revision)
        except EtcdError as error:
            lg.warn("failed to get hashKV", requested_revision=revision, error=str(error))
            # The requesting member recognizes the error by this message, see `_REFUSALS`.
            return text_response(400, _bare(type(error)))
        headers = [_JSON, (CLUSTER_ID, f"{self._cluster.id:x}")]
        return HttpResponse(200, _encode(found, current), headers)


def _parsed(body: bytes) -> dict[str, Any]:
    """Parse a JSON object into a dict, which is empty for ``null``. Raise ValueError for anything
    else."""
    fields = parse_json(body)
    if fields is not None and not isinstance(fields, dict):
        raise ValueError(f"not a JSON object: {body[:200]!r}")
    return fields or {}


def _int64(fields: Mapping[str, Any], name: str) -> int:
    """Return a field that Go reads as an int64, or 0 if it is missing. Raises ValueError."""
    value = fields.get(name) or 0
    # Not isinstance, because a bool is an int in Python, and Go does not accept a bool here.
    if type(value) is not int or not _MIN_INT64 <= value <= _MAX_INT64:
        raise ValueError(f"{name} is {value!r:.100}")
    return value


def _encode(found: KeyValueHash, current: Revision) -> bytes:
    """Encode a response as Go does: in the order of etcd's struct, and without fields that are
    0."""
    numbers = {
        "hash": found.hash,
        "compact_revision": found.compact_rev,
        "hash_revision": found.rev,
    }
    # These are marked "omitempty" in etcd's struct.
    given = {name: number for name, number in numbers.items() if number}
    return json.dumps({"header": {"revision": current}, **given}, separators=(",", ":")).encode()


def _bare(error: type[EtcdError]) -> str:
    """Return an error's message without the prefix ``etcdserver: ``. On this path, etcd returns the
    errors of its store, which have no prefix."""
    return error.message.removeprefix("etcdserver: ")


class PeerHash(NamedTuple):
    """The response of another member: its ``hash``, and its latest ``revision``. If the member did
    not respond, ``hash`` is None, and ``error`` is the reason."""

    member: MemberID
    urls: tuple[str, ...]
    hash: KeyValueHash | None = None
    revision: int = 0
    error: Exception | None = None


class ClusterMismatch(Exception):
    """Raised when the queried member belongs to another cluster."""

    def __init__(self) -> None:
        super().__init__(MISMATCH)


class PeerHashes:
    """Requests hashes from the other members. ``timeout`` applies to each URL of a member, in
    seconds."""

    def __init__(self, cluster: RaftCluster, http: HttpClient, timeout: float) -> None:
        self._cluster = cluster
        self._http = http
        self.timeout = timeout

    async def ask(self, revision: int) -> list[PeerHash]:
        """Request the hash at ``revision`` from all other members at the same time (0 for the
        latest revision). Return one `PeerHash` for each, sorted by member id."""
        others = [member for member in self._cluster.others() if member.peer_urls]
        # At the same time, because each hash takes as long as reading the whole database.
        return list(await asyncio.gather(*(self.ask_member(member, revision) for member in others)))

    async def ask_member(self, member: ClusterMember, revision: int) -> PeerHash:
        """Like `ask`, for one member."""
        failure: Exception | None = None
        # All URLs of a member lead to the same data, so the first response is enough.
        for url in member.peer_urls:
            try:
                found, current = _decode(await self._request(url, revision))
            except (OSError, ValueError, EtcdError, ClusterMismatch) as error:
                failure = error
                lg.warn(
                    "failed hash kv request",
                    local_member_id=f"{self._cluster.local:x}",
                    requested_revision=revision,
                    remote_peer_endpoint=url,
                    error=str(error) or type(error).__name__,
                )
            else:
                return PeerHash(member.id, member.peer_urls, found, current)
        return PeerHash(member.id, member.peer_urls, error=failure)

    async def _request(self, url: str, revision: int) -> HttpReply:
        # etcd sends the revision in the body of a GET request.
        asked = {"revision": revision} if revision else {}
        return await self._http.request(
            "GET",
            url,
            HASH_PATH,
            headers={"Content-Type": "application/json", CLUSTER_ID: f"{self._cluster.id:x}"},
            body=json.dumps(asked, separators=(",", ":")).encode(),
            timeout=self.timeout,
            max_body=MAX_REPLY,
        )


_REFUSALS: Final[Sequence[tuple[int, str, type[Exception]]]] = (
    (400, _bare(errors.Compacted), errors.Compacted),
    (400, _bare(errors.FutureRev), errors.FutureRev),
    (412, MISMATCH, ClusterMismatch),
)
"""Responses that represent an error: the status, a part of the message, and the error."""


def _decode(reply: HttpReply) -> tuple[KeyValueHash, int]:
    """Return the hash and the latest revision in a response.

    Raises:
        errors.Compacted, errors.FutureRev, ClusterMismatch: the member refused.
        ValueError: the response is invalid.
    """
    if reply.status != 200:
        text = reply.body.decode(errors="replace").strip()
        # The status alone is not enough, because 400 is used for several errors.
        for status, part, error in _REFUSALS:
            if reply.status == status and part in text:
                raise error()
        raise ValueError(f"unknown error: {reply.status} {text[:200]}")
    fields = _parsed(reply.body)
    if not isinstance(fields.get("header"), dict):
        raise ValueError(f"expected a hash, but got {reply.body[:200]!r}")
    found = KeyValueHash(
        _int64(fields, "hash"), _int64(fields, "compact_revision"), _int64(fields, "hash_revision")
    )
    return found, _int64(fields["header"], "revision")
