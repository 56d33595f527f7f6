"""Implements the method Diagnose: what is wrong with the cluster, since when, and what to do."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from google.protobuf.message import Message

from kvorum.common.failures import log_failure
from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.audience import Audience, shown_to
from kvorum.sidecar.insight.insight import Insight
from kvorum.sidecar.insight.questions import Question
from kvorum.sidecar.insight.rules.diagnosis import diagnose_with_evidence, identity, resolved
from kvorum.sidecar.insight.rules.scene import Scene, Writability
from kvorum.sidecar.insight.shared import Shared

WATCHED: Final = 15_000
"""Milliseconds. If the last diagnosis is at most this old, new problems have started since then."""
REMEMBERED: Final = 60_000
"""Milliseconds for which resolved findings are shown."""
MINUTE: Final = 60
HOUR: Final = 3600
STATISTICS_PATIENCE: Final = 0.3
"""Seconds for which a diagnosis waits for statistics after the members have reported."""
ELECTION: Final = 2.2
"""Maximum seconds for which a diagnosis waits for a new leader. By default, an election starts at
most two seconds after the leader has failed."""
USABLE: Final = 30.0
"""Seconds for which earlier statistics are used if the new ones are late."""
_STATISTICS: Final[dict[str, tuple[str, Message]]] = {
    "traffic": ("Traffic", pb.TrafficRequest(range=MINUTE)),
    "usual": ("Traffic", pb.TrafficRequest(range=HOUR, limit=100, average=True)),
    "space": ("Space", pb.SpaceRequest(by_growth=True)),
}


class DiagnoseQuestion(Question):
    """Applies the rules to the reports of all members. Concurrent requests share one diagnosis."""

    method = "Diagnose"
    request = pb.DiagnoseRequest

    def __init__(self, insight: Insight) -> None:
        super().__init__(insight)
        self._scene = Shared(self.known.loop, self._look)
        self._whole = Shared(self.known.loop, self._diagnose)
        self._state: tuple[object, ...] = ()
        self._gathering: asyncio.Task[None] | None = None
        self._statistics: dict[str, tuple[float, Any]] = {}
        self._course = Course()
        self._shown_course = Course()

    async def here(self, request: pb.DiagnoseRequest) -> pb.DiagnoseResponse:
        # After a suggested command has run, suggest the next one, however soon the request comes.
        status = await self.known.status()
        # Nor may a verdict outlast the leader or the connections on which it was based.
        connected = [member for member, (works, _) in status.contacts.items() if works]
        size = status.size if status.alarms else 0
        state = (status.alarms, status.compacted, size, status.leader, connected)
        if state != self._state:
            self._state = state
            self._scene.forget()
            self._whole.forget()
        return self.part(request, await self._whole.get())

    def part(self, request: pb.DiagnoseRequest, overview: Any) -> pb.DiagnoseResponse:
        found = pb.DiagnoseResponse()
        found.CopyFrom(overview)
        if not request.evidence:
            found.ClearField("evidence")
        return found

    async def overview(self, request: pb.DiagnoseRequest) -> pb.DiagnoseResponse:
        # These findings are based only on data that every user may see, so they cannot reveal more.
        return _diagnosed(shown(await self._scene.get()), self._shown_course)

    async def _diagnose(self) -> pb.DiagnoseResponse:
        return _diagnosed(await self._scene.get(), self._course)

    async def _look(self) -> Scene:
        """Return the scene as soon as the members have reported. Statistics take longest when the
        cluster is busy, and the verdict must not wait for them."""
        loop = self.known.loop
        asked = loop.create_task(self._members())
        if self._gathering is None or self._gathering.done():
            self._gathering = loop.create_task(self._gather())
        members = await asked
        await asyncio.wait((self._gathering,), timeout=STATISTICS_PATIENCE)
        now = round(self.known.unix_time() * 1000)
        revision = (await self.known.status()).revision
        known = self._statistics
        traffic, usual, space = (
            known[name][1] if name in known and loop.time() - known[name][0] < USABLE else None
            for name in _STATISTICS
        )
        return Scene(members, now, revision, traffic, usual, space)

    async def _members(self) -> Sequence[pb.MemberReport]:
        """Return the members' reports. During an election, wait for its result, as clients do."""
        loop = self.known.loop
        end = loop.time() + ELECTION
        while True:
            began = loop.time()
            found: pb.MembersResponse = await self.insight.ask("Members", pb.MembersRequest())
            scene = Scene(found.members, 0)
            is_electing = scene.has_majority and scene.writes is not Writability.WORK
            # Another round would take as long as this one.
            if not is_electing or loop.time() + (loop.time() - began) > end:
                return found.members
            await asyncio.sleep(ELECTION / 10)

    async def _gather(self) -> None:
        async def keep(name: str) -> None:
            found = await self._ask(*_STATISTICS[name])
            self._statistics[name] = self.known.loop.time(), found

        await asyncio.gather(*map(keep, _STATISTICS))

    async def _ask(self, method: str, request: Message) -> Any:
        """Return the response of another method, or None if it fails. The diagnosis then uses only
        the rest."""
        try:
            return await self.insight.ask(method, request)
        except Exception as error:
            log_failure(f"diagnosis: {method}", error)
            return None


def shown(scene: Scene) -> Scene:
    """Return the part of a scene that every user may see. It does not include traffic."""
    members = pb.MembersResponse(members=scene.members)
    shown_to(Audience.USERS, members)
    space = None
    if scene.space is not None:
        space = pb.SpaceResponse()
        space.CopyFrom(scene.space)
        shown_to(Audience.USERS, space)
    return Scene(members.members, scene.now, scene.revision, space=space)


def _diagnosed(scene: Scene, course: Course) -> pb.DiagnoseResponse:
    found = diagnose_with_evidence(scene)
    findings = course.follow(list(found.findings), scene.now)
    del found.findings[:]
    found.findings.extend(findings)
    return found


class Course:
    """Tracks when findings started, and which have just been resolved. There are at most a few for
    each member."""

    def __init__(self) -> None:
        self._known: dict[tuple[object, ...], pb.Finding] = {}
        self._ended: list[pb.Finding] = []
        self._looked = 0

    def follow(self, found: list[pb.Finding], now: int) -> list[pb.Finding]:
        """Add start times to the current findings, and append those that have been resolved."""
        watched = now - self._looked < WATCHED
        present = {identity(finding): finding for finding in found}
        for key, finding in present.items():
            before = self._known.get(key)
            if before is not None and before.HasField("since"):
                finding.since = before.since
            # A finding without a member, link or address is general advice, and has no start time.
            elif (
                watched
                and before is None
                and not finding.HasField("since")
                and (finding.member or finding.link or finding.address)
            ):
                finding.since = now
        if watched:
            # If a member is not responding, it is unknown whether its disk is fast again. However,
            # the majority can be restored while the member named in that finding is still down.
            silent = {one.member for one in found if one.rule in ("silent", "not-yet-valid")}
            self._ended += [
                resolved(finding, now)
                for key, finding in self._known.items()
                if key not in present
                and (finding.rule == "no-majority" or finding.member not in silent)
            ]
        # A flood that continues under another prefix is a different finding. Do not show the
        # previous one as resolved.
        again = {(finding.rule, finding.member) for finding in found}
        # Nor is a problem resolved if it has spread from one member to all, or remains on one.
        rules = {rule for rule, _ in again}
        self._ended = [
            one
            for one in self._ended
            if now - one.ended < REMEMBERED
            and again.isdisjoint({(one.rule, one.member), (one.rule, "")})
            and (one.member or one.rule not in rules)
        ]
        self._known, self._looked = present, now
        return [*found, *self._ended]
