"""Implements the method Backups. `kvorum.sidecar.backup` takes the backups, if that is enabled."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any, Protocol

from kvorum.common.pb import insightpb as pb
from kvorum.member.ipc.observed import Status
from kvorum.sidecar.insight.questions import Gathered


class BackupWork(Protocol):
    """The component that takes this member's backups."""

    def report(self, status: Status) -> pb.BackupReport:
        """Return the state of the backups."""

    def want(self, wish: int) -> None:
        """Take or test a backup immediately, if this member currently takes the backups."""

    async def contents(self) -> pb.BackupsResponse:
        """Return the archive's contents, the newest first, or why it cannot be listed."""


class BackupsQuestion(Gathered):
    """Each member reports the state of its backups. The one that receives the request also lists
    the archive."""

    method = "Backups"
    request = pb.BackupsRequest

    async def here(self, request: pb.BackupsRequest) -> pb.BackupsResponse:
        work = self.insight.backups
        if work is None:
            return pb.BackupsResponse()
        if request.wish:
            work.want(request.wish)
        # Listing an archive can take longer than other members wait for a response.
        lists = request.contents and not request.local
        answer = await work.contents() if lists else pb.BackupsResponse()
        answer.reports.append(work.report(await self.known.status()))
        return answer

    def joined(self, request: Any, answers: Sequence[pb.BackupsResponse]) -> pb.BackupsResponse:
        reports = chain.from_iterable(answer.reports for answer in answers)
        return pb.BackupsResponse(
            reports=sorted(reports, key=lambda one: one.name),
            timelines=answers[0].timelines,
            unlisted=answers[0].unlisted,
        )
