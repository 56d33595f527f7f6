"""Requests between members, over HTTP on their peer addresses.

The path is `PATH` followed by the name of the method. The request and the response are the method's
messages. etcd members return status 404, and are reported as unavailable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from time import perf_counter
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from kvorum.common.errors import EtcdError
from kvorum.common.types import MemberID
from kvorum.member.ipc.peers import NO_RESPONSE, PATH
from kvorum.member.membership import ClusterMember
from kvorum.sidecar.insight.known import Known

PATIENCE: Final = 1.0
"""Timeout of a request to another member in seconds. The operator waits for the slowest member."""
FIRST_PATIENCE: Final = 5.0
"""Timeout of the first request in seconds. It is longer because the other member may have to start
its sidecar first."""
PROBING: Final = "/raft/probing"
"""The path at which every member's server process, and etcd, tells the time."""
STALLED: Final = 1.5
"""If a timeout takes this many times as long as it should, this member itself was not running."""
OF_ETCD: Final = "an etcd member"
"""The reason that is reported for members that run but do not support the method."""


class Heard(NamedTuple):
    """A member's response, and the ``seconds`` that it took. If there is none, ``silence`` has the
    reason. For probes, ``asked`` is the Unix time of the request."""

    member: ClusterMember
    answer: Any = None
    silence: str = ""
    seconds: float = 0.0
    asked: float = 0.0


class Others:
    """Sends requests to all other members at the same time."""

    def __init__(self, known: Known) -> None:
        self._known = known
        self._asked: set[MemberID] = set()

    async def ask(self, method: str, request: Message, answer: type[Message]) -> list[Heard]:
        """Send ``request`` to all other members. ``answer`` is the type of their responses. This
        takes at most `PATIENCE` seconds, or `FIRST_PATIENCE` the first time. Errors are returned as
        ``silence``."""
        body = request.SerializeToString()
        asked = (self._ask(other, method, body, answer) for other in self._known.others())
        return await asyncio.gather(*asked)

    async def ask_one(
        self, member: MemberID, method: str, request: Message, answer: type[Message]
    ) -> Heard | None:
        """Send ``request`` to one member. Return None if there is no such member."""
        for other in self._known.others():
            if other.id == member:
                return await self._ask(other, method, request.SerializeToString(), answer)
        return None

    async def probe(self, other: ClusterMember) -> Heard:
        """Check whether this member can reach another one, without involving its sidecar. The
        answer is the body of the response. If there is neither an answer nor a ``silence``, this
        member was too busy to find out."""
        began, clock = perf_counter(), self._known.unix_time()
        asked = [asyncio.ensure_future(self._probe_at(url)) for url in other.peer_urls]
        silence = "it has no peer URL"
        try:
            for done in asyncio.as_completed(asked):
                body, silence = await done
                if not silence:
                    return Heard(other, body, seconds=perf_counter() - began, asked=clock)
        finally:
            for one in asked:
                one.cancel()
        is_late = perf_counter() - began > STALLED * PATIENCE
        if is_late and silence == NO_RESPONSE.format(PATIENCE):
            return Heard(other)
        return Heard(other, silence=silence)

    async def _probe_at(self, url: str) -> tuple[bytes, str]:
        try:
            status, body, why = await self._known.server.ask("http", url, PROBING, b"", PATIENCE)
        except EtcdError as error:
            return b"", error.message
        is_member = status == 200 and b'"Now"' in body
        return body, why or ("" if is_member else "another program responds on its port")

    async def ask_running(
        self,
        probe: Awaitable[Heard],
        other: ClusterMember,
        method: str,
        request: Message,
        *,
        answer: type[Message],
    ) -> Heard:
        """Send a request whose response may itself take `PATIENCE` seconds. Wait for it only if
        ``probe`` does not show that the member is unreachable."""
        body = request.SerializeToString()
        asked = asyncio.ensure_future(self._ask(other, method, body, answer, extra=PATIENCE))
        try:
            found = await probe
            return found if found.silence and not asked.done() else await asked
        finally:
            asked.cancel()

    async def _ask(
        self,
        other: ClusterMember,
        method: str,
        body: bytes,
        answer: type[Message],
        *,
        extra: float = 0.0,
    ) -> Heard:
        silence, began = "it has no peer URL", perf_counter()
        patience = PATIENCE + extra if other.id in self._asked else FIRST_PATIENCE
        # Noted before the response, so that the longer wait happens only once if a member is down.
        self._asked.add(other.id)
        try:
            async with asyncio.timeout(patience):
                for url in other.peer_urls:
                    status, reply, silence = await self._known.server.ask(
                        "http", url, PATH + method, body, patience
                    )
                    # The member may be reachable at another URL, over another network.
                    if not silence:
                        heard = _heard(other, status, reply, answer)
                        return heard._replace(seconds=perf_counter() - began)
        except TimeoutError:
            silence = NO_RESPONSE.format(patience)
        except EtcdError as error:
            silence = error.message
        return Heard(other, silence=silence)


def _heard(other: ClusterMember, status: int, body: bytes, answer: type[Message]) -> Heard:
    if status == 404:
        return Heard(other, silence=OF_ETCD)
    if status != 200:
        return Heard(other, silence=f"HTTP status {status}")
    try:
        return Heard(other, answer.FromString(body))
    except DecodeError:
        return Heard(other, silence="invalid response")
