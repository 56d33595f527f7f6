"""Requests between members, over HTTP on their peer addresses.

The path is `INSIGHT_PATH_PREFIX` followed by the name of the method. The request and the response
are the method's messages. etcd members return status 404, and are reported as unavailable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from time import perf_counter
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from kvorum._common.errors import EtcdError
from kvorum._common.types import MemberID
from kvorum._member.ipc import to_server
from kvorum._member.ipc.peer_sidecar_requests import INSIGHT_PATH_PREFIX, NO_RESPONSE_TEMPLATE
from kvorum._member.membership import ClusterMember
from kvorum._operations.sidecar.insight.sidecar_context import SidecarContext

PEER_TIMEOUT_SECONDS: Final = 1.0
"""Timeout of a request to another member in seconds. The operator waits for the slowest member."""
FIRST_REQUEST_TIMEOUT_SECONDS: Final = 5.0
"""Timeout of the first request in seconds. It is longer because the other member may have to start
its sidecar first."""
PROBE_PATH: Final = "/raft/probing"
"""The path at which every member's server process, and etcd, reports its current time."""
STALL_FACTOR: Final = 1.5
"""If a timeout takes this many times as long as it should, this member itself was not running."""
ETCD_MEMBER_REASON: Final = "an etcd member"
"""The reason that is reported for members that run but do not support the method."""


class PeerResult(NamedTuple):
    """A member's response, and its ``duration`` in seconds. If there is no response, ``error`` has
    the reason. For probes, ``sent_at`` is the Unix time of the request."""

    member: ClusterMember
    response: Any = None
    error: str = ""
    duration: float = 0.0
    sent_at: float = 0.0
    cause: int = 0
    """For probes: the ``MemberReport.SilenceCause`` of the error."""


class PeerClient:
    """Sends requests to all other members at the same time."""

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self._contacted: set[MemberID] = set()

    async def query_all_peers(
        self, method: str, request: Message, response_type: type[Message]
    ) -> list[PeerResult]:
        """Send ``request`` to all other members. This takes at most `PEER_TIMEOUT_SECONDS`, or
        `FIRST_REQUEST_TIMEOUT_SECONDS` the first time. Failures are returned in ``error``."""
        body = request.SerializeToString()
        requests = (
            self._send_request(peer, method, body, response_type)
            for peer in self._context.list_peers()
        )
        return await asyncio.gather(*requests)

    async def query_peer(
        self, member: MemberID, method: str, request: Message, response_type: type[Message]
    ) -> PeerResult | None:
        """Send ``request`` to one member. Return None if there is no such member."""
        for peer in self._context.list_peers():
            if peer.id == member:
                return await self._send_request(
                    peer, method, request.SerializeToString(), response_type
                )
        return None

    async def probe(self, peer: ClusterMember) -> PeerResult:
        """Check whether this member can reach a peer, without involving the peer's sidecar. The
        result's ``response`` is the HTTP body. If it has neither a response nor an ``error``, this
        member was too busy to find out."""
        started_at, sent_at = perf_counter(), self._context.unix_time()
        tasks = [asyncio.ensure_future(self._probe_url(url)) for url in peer.peer_urls]
        reason, cause = "it has no peer URL", 0
        try:
            for done in asyncio.as_completed(tasks):
                body, reason, cause = await done
                if not reason:
                    return PeerResult(
                        peer, body, duration=perf_counter() - started_at, sent_at=sent_at
                    )
        finally:
            for task in tasks:
                task.cancel()
        was_stalled = perf_counter() - started_at > STALL_FACTOR * PEER_TIMEOUT_SECONDS
        if was_stalled and reason == NO_RESPONSE_TEMPLATE.format(PEER_TIMEOUT_SECONDS):
            return PeerResult(peer)
        return PeerResult(peer, error=reason, cause=cause)

    async def _probe_url(self, url: str) -> tuple[bytes, str, int]:
        try:
            status, body, reason, cause = await self._context.server.request(
                to_server.PEER_REQUEST, url, PROBE_PATH, b"", PEER_TIMEOUT_SECONDS
            )
        except EtcdError as error:
            return b"", error.message, 0
        is_member = status == 200 and b'"Now"' in body
        return body, reason or ("" if is_member else "another program responds on its port"), cause

    async def query_if_reachable(
        self,
        probe: Awaitable[PeerResult],
        peer: ClusterMember,
        method: str,
        request: Message,
        *,
        response_type: type[Message],
    ) -> PeerResult:
        """Send a request that the peer may take `PEER_TIMEOUT_SECONDS` to handle. Stop waiting if
        ``probe`` shows that the peer is unreachable."""
        body = request.SerializeToString()
        task = asyncio.ensure_future(
            self._send_request(
                peer, method, body, response_type, extra_timeout=PEER_TIMEOUT_SECONDS
            )
        )
        try:
            probe_result = await probe
            return probe_result if probe_result.error and not task.done() else await task
        finally:
            task.cancel()

    async def _send_request(
        self,
        peer: ClusterMember,
        method: str,
        body: bytes,
        response_type: type[Message],
        *,
        extra_timeout: float = 0.0,
    ) -> PeerResult:
        reason, started_at = "it has no peer URL", perf_counter()
        timeout = (
            PEER_TIMEOUT_SECONDS + extra_timeout
            if peer.id in self._contacted
            else FIRST_REQUEST_TIMEOUT_SECONDS
        )
        # Record this up front, so that the longer timeout applies only once if a member is down.
        self._contacted.add(peer.id)
        try:
            async with asyncio.timeout(timeout):
                for url in peer.peer_urls:
                    status, reply, reason, _ = await self._context.server.request(
                        to_server.PEER_REQUEST, url, INSIGHT_PATH_PREFIX + method, body, timeout
                    )
                    # The member may be reachable at another URL, over another network.
                    if not reason:
                        result = _parse_peer_response(peer, status, reply, response_type)
                        return result._replace(duration=perf_counter() - started_at)
        except TimeoutError:
            reason = NO_RESPONSE_TEMPLATE.format(timeout)
        except EtcdError as error:
            reason = error.message
        return PeerResult(peer, error=reason)


def _parse_peer_response(
    peer: ClusterMember, status: int, body: bytes, response_type: type[Message]
) -> PeerResult:
    if status == 404:
        return PeerResult(peer, error=ETCD_MEMBER_REASON)
    if status != 200:
        return PeerResult(peer, error=f"HTTP status {status}")
    try:
        return PeerResult(peer, response_type.FromString(body))
    except DecodeError:
        return PeerResult(peer, error="invalid response")
