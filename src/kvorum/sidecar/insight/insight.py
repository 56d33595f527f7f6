"""The entry point of the service Insight, for requests from clients and from other members."""

from __future__ import annotations

import asyncio
from typing import Any

from google.protobuf.message import DecodeError, Message

from kvorum.common.config.diskfacts import DiskFacts
from kvorum.common.failures import log_failure
from kvorum.member.ipc.observed import Observed
from kvorum.sidecar.insight.audience import Audience, shown_to
from kvorum.sidecar.insight.events import DiskWatch, EventLog
from kvorum.sidecar.insight.grants import LeaseGrants
from kvorum.sidecar.insight.known import Known
from kvorum.sidecar.insight.launches import Launches
from kvorum.sidecar.insight.others import Others
from kvorum.sidecar.insight.pulse import Pulse
from kvorum.sidecar.insight.questions import Question, questions
from kvorum.sidecar.insight.shared import Shared
from kvorum.sidecar.insight.space import STEP, SizeRecorder
from kvorum.sidecar.insight.traffic import TrafficRecorder
from kvorum.sidecar.insight.writers import Writers

PlainResponse = tuple[int, bytes, list[tuple[str, str]]]
"""The status, body and headers of an HTTP response."""


class Insight:
    """Implements the methods of the service Insight."""

    def __init__(self, known: Known, told: int = 0) -> None:
        self.known = known
        self.traffic = TrafficRecorder()
        self.writers = Writers()
        self.grants = LeaseGrants()
        self.others = Others(known)
        self.launches = Launches(known, self.others)
        self.pulse = Pulse(known)
        self.events = EventLog(known, told)
        self.sizes = SizeRecorder(known.files, known.unix_time)
        self.disk = DiskFacts(known.config)
        self.backups: Any = None
        """The component that takes this member's backups (`backups.BackupWork`), if enabled."""
        self._disk_watch = DiskWatch(known, self.pulse.syncs, self.events)
        self._questions = questions(self)
        self._overviews: dict[tuple[str, bool], Shared[Message]] = {}

    def observe(self, report: Observed) -> None:
        """Record what the server reports."""
        self.known.observe(report)
        self.launches.observe(report.connected)
        self.traffic.observe(report)
        self.writers.observe(report)
        self.grants.observe(report)
        self.events.observe(report)
        if self.pulse.observe(report):
            self._disk_watch.look()

    async def count(self) -> None:
        """Keep counting what is in the database."""
        while True:
            await asyncio.sleep(STEP)
            try:
                await self.sizes.step()
            except Exception as error:
                log_failure("count of stored data", error)
                self.sizes.fail()

    async def ask(self, method: str, request: Message) -> Any:
        """Return the complete response, without its header. Raises EtcdError."""
        return await self._questions[method].answer(request)

    async def answer(self, method: str, data: bytes, is_root: bool) -> bytes:
        """Return the part of the response that a client may see. Raises EtcdError."""
        question = self._questions[method]
        request = question.request.FromString(data)
        if is_root:
            found = await question.answer(request)
        elif question.audience is Audience.USERS:
            found = question.part(request, await self._overview(question, request))
        else:
            found = await question.answer(request)
            shown_to(question.audience, found)
        return found.SerializeToString()

    async def _overview(self, question: Question, request: Message) -> Message:
        """Return the overview, which all users except root share. So their requests cause little
        work, however many there are."""
        local = bool(getattr(request, "local", False))
        overview = self._overviews.get((question.method, local))
        if overview is None:
            usual = type(request)()
            if local:
                usual.local = True  # type: ignore[attr-defined]
            overview = Shared(self.known.loop, lambda: question.overview(usual))
            self._overviews[question.method, local] = overview
        return await overview.get()

    async def tell(self, method: str, body: bytes) -> PlainResponse:
        """Return what this member knows to another member."""
        question = self._questions.get(method)
        if question is None or not question.for_others:
            return 404, b"404 page not found\n", []
        try:
            request = question.request.FromString(body)
        except DecodeError:
            return 400, b"error unmarshalling request", []
        heard = await question.here(request)
        return 200, heard.SerializeToString(), [("Content-Type", "application/protobuf")]
