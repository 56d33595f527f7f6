"""Requests to other members on Kvorum's own paths. etcd members respond to them with 404."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from kvorum.common.gocompat.json import parse_json
from kvorum.http2.server.http_messages import HttpResponse
from kvorum.member.peer.handshake import CLUSTER_ID_HEADER
from kvorum.member.peer.http_client import HttpClient, HttpClientResponse

TIMEOUT_SECONDS: Final = 1.0
"""The default timeout. A member that is down refuses the connection at once."""
STATUS_NOT_KVORUM: Final = 404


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


def parse_json_response(response: HttpClientResponse | None) -> Any:
    """Return the content of a successful response. Raises ValueError for any other."""
    if response is None or response.status != 200:
        raise ValueError("no valid response")
    return parse_json(response.body)


def make_json_response(content: object) -> HttpResponse:
    return HttpResponse(200, json.dumps(content).encode(), [("Content-Type", "application/json")])
