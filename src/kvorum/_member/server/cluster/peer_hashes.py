"""Lets members request a hash of each other's data, at the path ``/members/hashkv`` as in etcd."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.gocompat.json import parse_json
from kvorum._common.log import get_logger
from kvorum._common.types import MemberID, Revision
from kvorum._member.backend import BackendError
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._member.mvcc.store import Store
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER
from kvorum._member.peer.http_client import HttpClient, HttpClientResponse
from kvorum._wire.http2.server.http_messages import (
    HttpRequest,
    HttpResponse,
    text_response,
)

HASH_PATH: Final = "/members/hashkv"

MAX_CONCURRENT_HASHES: Final = 16
"""Number of requests that are served at the same time. Each of them reads the whole database."""
MAX_RESPONSE_BYTES: Final = 64 << 10
"""Maximum size of a response, in bytes."""
CLUSTER_ID_MISMATCH_TEXT: Final = "cluster ID mismatch"

_JSON_HEADER: Final = ("Content-Type", "application/json")
_MIN_INT64: Final = -(1 << 63)
_MAX_INT64: Final = (1 << 63) - 1

lg = get_logger()


class HashKVHandler:
    """Serves the requests of other members. Revision 0, or none, means the latest one."""

    def __init__(self, cluster: RaftCluster, store: Store) -> None:
        self._cluster = cluster
        self._store = store
        self._semaphore = asyncio.Semaphore(MAX_CONCURRENT_HASHES)

    async def handle(self, request: HttpRequest) -> HttpResponse:
        cluster_id = request.header(CLUSTER_ID_HEADER.lower())
        # As in etcd, the header is optional, but must be correct if it is present.
        if cluster_id and cluster_id != f"{self._cluster.id:x}":
            return text_response(412, CLUSTER_ID_MISMATCH_TEXT)
        try:
            fields = _parse_json_object(request.body)
            revision = _get_int64_field(fields, "revision")
        except ValueError:
            return text_response(400, "error unmarshalling request")
        if self._semaphore.locked():
            return text_response(503, errors.RequestTooManyRequests.message)
        try:
            # The hash is computed in a thread, while the event loop continues.
            async with self._semaphore:
                kv_hash, current_rev = await self._store.hash_kv(
                    revision, background=fields.get("background") is True
                )
        except EtcdError as error:
            lg.warn("failed to get hashKV", requested_revision=revision, error=str(error))
            # The requesting member recognizes the error by this message, see `_ERROR_RESPONSES`.
            return text_response(400, _strip_error_prefix(type(error)))
        except BackendError as error:
            lg.warn("failed to get hashKV", requested_revision=revision, error=str(error))
            return text_response(500, "Internal Server Error")
        headers = [_JSON_HEADER, (CLUSTER_ID_HEADER, f"{self._cluster.id:x}")]
        return HttpResponse(200, _encode_hash_response(kv_hash, current_rev), headers)


def _parse_json_object(body: bytes) -> dict[str, Any]:
    """Parse a JSON object into a dict, which is empty for ``null``. Raise ValueError for anything
    else."""
    fields = parse_json(body)
    if fields is not None and not isinstance(fields, dict):
        raise ValueError(f"not a JSON object: {body[:200]!r}")
    return fields or {}


def _get_int64_field(fields: Mapping[str, Any], name: str) -> int:
    """Return a field that Go reads as an int64, or 0 if it is missing. Raises ValueError."""
    value = fields.get(name) or 0
    # Not isinstance, because a bool is an int in Python, and Go does not accept a bool here.
    if type(value) is not int or not _MIN_INT64 <= value <= _MAX_INT64:
        raise ValueError(f"{name} is {value!r:.100}")
    return value


def _encode_hash_response(kv_hash: KeyValueHash, current_rev: Revision) -> bytes:
    """Encode a response as Go does: in the order of etcd's struct, and without fields that are
    0."""
    numbers = {
        "hash": kv_hash.hash,
        "compact_revision": kv_hash.compact_rev,
        "hash_revision": kv_hash.rev,
    }
    # These are marked "omitempty" in etcd's struct.
    nonzero = {name: number for name, number in numbers.items() if number}
    return json.dumps(
        {"header": {"revision": current_rev}, **nonzero}, separators=(",", ":")
    ).encode()


def _strip_error_prefix(error: type[EtcdError]) -> str:
    """Return an error's message without the prefix ``etcdserver: ``. On this path, etcd returns the
    errors of its store, which have no prefix."""
    return error.message.removeprefix("etcdserver: ")


class PeerHashResult(NamedTuple):
    """The response of another member: its ``hash``, and its latest ``revision``. If the member did
    not respond, ``hash`` is None, and ``error`` is the reason."""

    member: MemberID
    urls: tuple[str, ...]
    hash: KeyValueHash | None = None
    revision: int = 0
    error: Exception | None = None


class ClusterIDMismatchError(Exception):
    """Raised when the queried member belongs to another cluster."""

    def __init__(self) -> None:
        super().__init__(CLUSTER_ID_MISMATCH_TEXT)


class PeerHashClient:
    """Requests hashes from the other members. ``timeout`` applies to each URL of a member, in
    seconds. With ``background``, Kvorum members spare their disks, which takes longer."""

    def __init__(
        self, cluster: RaftCluster, http: HttpClient, timeout: float, *, background: bool = False
    ) -> None:
        self._extra_fields = {"background": True} if background else {}  # etcd ignores them
        self._cluster = cluster
        self._http = http
        self.timeout = timeout

    async def fetch_all(self, revision: int) -> list[PeerHashResult]:
        """Request the hash at ``revision`` from all other members at the same time (0 for the
        latest revision). Return one `PeerHashResult` for each, sorted by member id."""
        others = [member for member in self._cluster.remote_members() if member.peer_urls]
        # At the same time, because each hash takes as long as reading the whole database.
        return list(
            await asyncio.gather(*(self.fetch_from_member(member, revision) for member in others))
        )

    async def fetch_from_member(self, member: ClusterMember, revision: int) -> PeerHashResult:
        """Like `fetch_all`, for one member."""
        last_error: Exception | None = None
        # All URLs of a member lead to the same data, so the first response is enough.
        for url in member.peer_urls:
            try:
                kv_hash, current_rev = _decode_hash_response(
                    await self._send_request(url, revision)
                )
            except (OSError, ValueError, EtcdError, ClusterIDMismatchError) as error:
                last_error = error
                lg.warn(
                    "failed hash kv request",
                    local_member_id=f"{self._cluster.local:x}",
                    requested_revision=revision,
                    remote_peer_endpoint=url,
                    error=str(error) or type(error).__name__,
                )
            else:
                return PeerHashResult(member.id, member.peer_urls, kv_hash, current_rev)
        return PeerHashResult(member.id, member.peer_urls, error=last_error)

    async def _send_request(self, url: str, revision: int) -> HttpClientResponse:
        # etcd sends the revision in the body of a GET request.
        body = ({"revision": revision} if revision else {}) | self._extra_fields
        return await self._http.request(
            "GET",
            url,
            HASH_PATH,
            headers={
                "Content-Type": "application/json",
                CLUSTER_ID_HEADER: f"{self._cluster.id:x}",
            },
            body=json.dumps(body, separators=(",", ":")).encode(),
            timeout=self.timeout,
            max_body=MAX_RESPONSE_BYTES,
        )


_ERROR_RESPONSES: Final[Sequence[tuple[int, str, type[Exception]]]] = (
    (400, _strip_error_prefix(errors.Compacted), errors.Compacted),
    (400, _strip_error_prefix(errors.FutureRev), errors.FutureRev),
    (412, CLUSTER_ID_MISMATCH_TEXT, ClusterIDMismatchError),
)
"""Responses that represent an error: the status, a part of the message, and the error."""


def _decode_hash_response(response: HttpClientResponse) -> tuple[KeyValueHash, int]:
    """Return the hash and the latest revision in a response.

    Raises:
        errors.Compacted, errors.FutureRev, ClusterIDMismatchError: the member refused.
        ValueError: the response is invalid.
    """
    if response.status != 200:
        text = response.body.decode(errors="replace").strip()
        # The status alone is not enough, because 400 is used for several errors.
        for status, substring, error in _ERROR_RESPONSES:
            if response.status == status and substring in text:
                raise error()
        raise ValueError(f"unknown error: {response.status} {text[:200]}")
    fields = _parse_json_object(response.body)
    if not isinstance(fields.get("header"), dict):
        raise ValueError(f"expected a hash, but got {response.body[:200]!r}")
    kv_hash = KeyValueHash(
        _get_int64_field(fields, "hash"),
        _get_int64_field(fields, "compact_revision"),
        _get_int64_field(fields, "hash_revision"),
    )
    return kv_hash, _get_int64_field(fields["header"], "revision")
