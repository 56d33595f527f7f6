"""Requests to other members. On Kvorum's own paths, etcd members respond with 404."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from kvorum._common.gocompat.json import parse_json
from kvorum._member.membership import ClusterMember
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER
from kvorum._member.peer.http_client import HttpClient, HttpClientResponse
from kvorum._member.server.cluster.leader_forward import RetryableForwardError
from kvorum._member.server.cluster.membership_changes import members_from_json
from kvorum._wire.http2.server.http_messages import HttpResponse

TIMEOUT_SECONDS: Final = 1.0
"""The default timeout. A member that is down refuses the connection at once."""
STATUS_NOT_KVORUM: Final = 404
_READ_BARRIER_PATH: Final = "/downgrade/enabled"
"""The only path on etcd's peer port that makes a linearizable read."""


class ClusterView(NamedTuple):
    """The cluster according to the running member at ``url``."""

    url: str
    cluster_id: int
    members: list[ClusterMember]


async def fetch_cluster_view(http: HttpClient, url: str) -> ClusterView | None:
    """Return the member list at ``url``, or None if there is no response."""
    try:
        response = await http.request("GET", url, "/members", timeout=TIMEOUT_SECONDS)
        cluster_id = int(response.headers[CLUSTER_ID_HEADER.lower()], 16)
        return ClusterView(url, cluster_id, members_from_json(response.body))
    except (OSError, ValueError, KeyError, RetryableForwardError):
        return None


class PeerClient(NamedTuple):
    """Sends requests to the members of one cluster."""

    http: HttpClient
    cluster_id: int

    async def request(
        self,
        urls: Iterable[str],
        path: str,
        body: object = None,
        *,
        timeout: float = TIMEOUT_SECONDS,  # noqa: ASYNC109 - for each URL
        max_body: int = 1 << 20,
    ) -> HttpClientResponse | None:
        """Return the first response from the ``urls`` of a member, or None if there is none. A
        ``body`` is posted as JSON."""
        method, data = ("GET", b"") if body is None else ("POST", json.dumps(body).encode())
        headers = {CLUSTER_ID_HEADER: f"{self.cluster_id:x}"}
        for url in urls:
            with suppress(OSError, ValueError):
                return await self.http.request(
                    method,
                    url,
                    path,
                    headers=headers,
                    body=data,
                    timeout=timeout,
                    max_body=max_body,
                )
        return None

    async def is_up_to_date(self, urls: Iterable[str], timeout: float = TIMEOUT_SECONDS) -> bool:  # noqa: ASYNC109
        """Whether a member has a quorum, and has applied everything that was committed before."""
        response = await self.request(urls, _READ_BARRIER_PATH, timeout=timeout)
        return response is not None and response.status == 200


def parse_json_response(response: HttpClientResponse | None) -> Any:
    """Return the content of a successful response. Raises ValueError for any other."""
    if response is None or response.status != 200:
        raise ValueError("no valid response")
    return parse_json(response.body)


def make_json_response(content: object) -> HttpResponse:
    return HttpResponse(200, json.dumps(content).encode(), [("Content-Type", "application/json")])
