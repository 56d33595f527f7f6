"""Gets a diagnosis for ``doctor``, by asking all known members at the same time.

Kvorum members diagnose their cluster themselves, even without a majority. But each of them only
knows the members that it reaches, so their diagnoses are combined. For etcd members, or if no
member responds, the same rules are applied to what is visible from outside.

Anybody may be answering on a member's port. So only the facts in a diagnosis are used, and all text
and commands are created here.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final, NamedTuple

from kvorum.client.errors import Denied, Error
from kvorum.commands.tools.ctl.connection import Connection
from kvorum.commands.tools.ctl.failures import failure
from kvorum.commands.tools.ctl.insights import (
    DIAGNOSE,
    UNKNOWN_METHOD,
    ask_member,
    silence_of,
    with_flags,
)
from kvorum.commands.tools.ctl.local import add_launches, recognize
from kvorum.commands.tools.ctl.own import OTHER_MEMBERS
from kvorum.commands.tools.options import Invocation
from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.diagnosis import diagnose, diagnose_with_evidence, revised
from kvorum.sidecar.insight.rules.scene import Scene, Writability, settled
from kvorum.sidecar.insight.rules.validation import validate

UNKNOWN: Final = 3
"""The exit code if there is no verdict."""
SHORT_WAIT: Final = 0.5
"""Seconds to wait for the other members once a diagnosis shows that writes work."""
LONG_WAIT: Final = 1.8
"""Seconds that members get from their request on, if no diagnosis shows that writes work, or if
they are asked late. A member needs a second to find out that it cannot reach another one."""
LOGIN_AGAIN: Final = 1.2
"""Seconds without a diagnosis after which the members are asked again, if a login is required. A
login that went to a leader that has just failed gets no response."""
WRONG_CLOCK: Final = 30.0
"""Seconds. The times of two diagnoses only show differences between clocks that are this large."""
_OUTSIDE: Final = ""
"""Takes the place of an endpoint for the view from outside."""
_INCOMPLETE: Final = pb.Finding(
    rule="incomplete",
    severity=pb.WARNING,
    fault="Some checks were skipped, because no member's sidecar process responded in time.",
    figures="This does not affect clients. The machines may be very busy.",
    command="kvorumctl doctor --command-timeout=30s",
)
_RANKS: Final = {Writability.UNKNOWN: 0, Writability.REFUSED: 1, Writability.WORK: 2}


class Opinion(NamedTuple):
    """A member's diagnosis, and when it arrived on this machine's monotonic clock."""

    endpoint: str
    found: pb.DiagnoseResponse
    arrived: float

    @property
    def scene(self) -> Scene:
        return _scene_of(self.found)

    @property
    def rank(self) -> tuple[int, bool, int]:
        """A majority that works is a fact, whatever a member that is cut off from it believes."""
        scene = self.scene
        return _RANKS[scene.writes], self.endpoint != _OUTSIDE, len(scene.witnesses)

    @property
    def unheard(self) -> list[pb.MemberReport]:
        """The members that could add something to this diagnosis."""
        return [
            member
            for member in self.found.members
            if (member.silence or member.secondhand) and member.release != "etcd"
        ]


def _scene_of(found: pb.DiagnoseResponse) -> Scene:
    evidence = found.evidence
    now = evidence.now or max((member.last_heard for member in found.members), default=0)
    return Scene(
        found.members,
        now,
        evidence.revision,
        evidence.traffic if evidence.HasField("traffic") else None,
        evidence.usual if evidence.HasField("usual") else None,
        evidence.space if evidence.HasField("space") else None,
    )


class Consultation:
    """Requests that run in threads. Those that are too slow are abandoned."""

    def __init__(self, call: Invocation) -> None:
        self.opinions: list[Opinion] = []
        self.errors: dict[str, Error] = {}
        self._call = call
        self._connection = connection = Connection(call)
        self._results: SimpleQueue[tuple[str, pb.DiagnoseResponse | Exception]] = SimpleQueue()
        self._pending: list[str] = []
        self._asked: set[str] = set()
        self._began = time.monotonic()
        self._end: float | None = None
        self.known = [*connection.endpoints, *call.given.get(OTHER_MEMBERS, ())]

    def hold(self) -> None:
        """Ask the known members, and any that they name but cannot reach. Return as soon as nothing
        is missing, or waiting is no longer worthwhile."""
        self._ask(self.known, self._connection)
        if self._connection.session.settings.user:
            self._collect(time.monotonic() + LOGIN_AGAIN)
            if not self.opinions:
                self._ask(set(self._pending) - {_OUTSIDE}, self._connection)
        self._collect(None)

    def _ask(self, endpoints: Iterable[str], connection: Connection) -> None:
        for name in dict.fromkeys(endpoints):
            at = connection.at(name)
            self._asked.add(str(at.url))
            request = pb.DiagnoseRequest(evidence=True)
            self._start(name, partial(ask_member, self._call, connection, DIAGNOSE, request, at=at))

    def _start(self, name: str, ask: Callable[[], pb.DiagnoseResponse]) -> None:
        def run() -> None:
            try:
                self._results.put((name, ask()))
            except Exception as error:
                self._results.put((name, error))

        self._pending.append(name)
        threading.Thread(target=run, name="doctor", daemon=True).start()

    def _collect(self, until: float | None) -> None:
        while self._pending and not any(self._is_complete(one) for one in self.opinions):
            end = self._end or until
            try:
                name, result = self._results.get(timeout=end and max(0.0, end - time.monotonic()))
            except Empty:
                return
            self._pending.remove(name)
            if isinstance(result, Error):
                self._failed(name, result)
            elif isinstance(result, Exception):
                raise result
            else:
                for report in result.members:
                    validate(report)
                self._heard(Opinion(name, result, time.monotonic()))

    def _is_complete(self, opinion: Opinion) -> bool:
        is_inside = opinion.endpoint != _OUTSIDE
        return is_inside and not opinion.unheard and opinion.scene.writes is not Writability.UNKNOWN

    def _failed(self, name: str, error: Error) -> None:
        self.errors[name] = error
        is_needed = error.code == UNKNOWN_METHOD or (_is_late(error) and not self.opinions)
        if is_needed and _OUTSIDE not in self._asked:
            from kvorum.commands.tools.ctl.outside import seen_from_outside

            self._asked.add(_OUTSIDE)
            call = self._like_this(endpoints=[name])
            self._start(_OUTSIDE, lambda: diagnose_with_evidence(seen_from_outside(call)))

    def _heard(self, opinion: Opinion) -> None:
        self.opinions.append(opinion)
        works = opinion.scene.writes is Writability.WORK
        end = max(opinion.arrived + SHORT_WAIT, 0.0 if works else self._began + LONG_WAIT)
        self._end = min(end, self._end or end)
        if len(self.opinions) > 1 or opinion.endpoint == _OUTSIDE:
            return
        urls = (url for member in opinion.unheard for url in member.client_urls[:1])
        first = str(self._connection.at(opinion.endpoint).url)
        new = [url for url in urls if url not in self._asked and may_follow(url, first)]
        if new:
            # A member that is frozen or unreachable must not use up the time.
            self._ask(new, Connection(self._like_this(**{"dial-timeout": SHORT_WAIT})))
            self._end = time.monotonic() + LONG_WAIT

    def _like_this(self, **flags: object) -> Invocation:
        """Return the command line with other flags. It includes a password that was typed in."""
        settings = self._connection.session.settings
        login = {"user": settings.user, "password": settings.password, "discovery-srv": ""}
        return with_flags(self._call, **{"endpoints": self.known, **login, **flags})


def _is_late(error: Error) -> bool:
    """Whether a member's server has accepted the request, but its sidecar has not responded. The
    server may be working normally."""
    if error.message.startswith("cannot connect"):
        return False
    return error.code == "DEADLINE_EXCEEDED" or error.message.startswith("kvorum: ")


def may_follow(url: str, first: str) -> bool:
    """Whether to ask a URL that the member at the URL ``first`` has named.

    If the user connects over TLS, the password is never sent without it. Members that advertise
    localhost, which is the default, cannot be reached at that address from other machines.
    """
    local = ("localhost", "127.", "[::1]", "0.0.0.0", "[::]")
    there, here = (one.rpartition("://")[2].startswith(local) for one in (url, first))
    scheme = "https" if first.startswith(("https", "unixs")) else "http"
    return url.startswith(scheme) and (here or not there)


def diagnosis(call: Invocation) -> pb.DiagnoseResponse:
    """Return the diagnosis of the cluster that the flags specify."""
    consultation = Consultation(call)
    consultation.hold()
    errors = consultation.errors
    has_etcd = any(error.code == UNKNOWN_METHOD for error in errors.values())
    if consultation.opinions:
        found = combined(_of_one_cluster(consultation.opinions, consultation.known), os.environ)
        if not has_etcd and all(one.endpoint == _OUTSIDE for one in consultation.opinions):
            found.findings.append(_INCOMPLETE)
        return found
    for name, error in errors.items():
        if isinstance(error, Denied) or (name == _OUTSIDE and has_etcd):
            raise failure(error, call, code=UNKNOWN)
    scene = nobody({name: errors[name] for name in consultation.known})
    recognize(scene.members, os.environ)
    return diagnose(scene)


def _of_one_cluster(opinions: list[Opinion], known: list[str]) -> list[Opinion]:
    """Drop the opinions of other clusters, to which an old address may belong by now."""
    order = [*known, *(one.endpoint for one in opinions)]
    first = min(opinions, key=lambda one: order.index(one.endpoint))
    ids = {member.id for member in first.found.members}
    return [one for one in opinions if any(member.id in ids for member in one.found.members)]


def combined(opinions: list[Opinion], environ: Mapping[str, str]) -> pb.DiagnoseResponse:
    """Return the best diagnosis, revised with the reports that only other diagnoses contain, and
    with the files on this machine."""
    best = max(opinions, key=lambda opinion: opinion.rank)
    reports = {member.id: member for member in best.found.members}
    missing = {member.id for member in best.unheard}
    for other in opinions:
        ahead = (other.scene.now - best.scene.now) / 1000 - (other.arrived - best.arrived)
        for report in other.scene.witnesses:
            if report.id in missing:
                missing.remove(report.id)
                # Both values were relative to the other diagnosis.
                report.ClearField("behind")
                report.clock_offset += ahead
                if abs(report.clock_offset) < WRONG_CLOCK or other.endpoint == _OUTSIDE:
                    report.ClearField("clock_offset")
                reports[report.id] = report
    members = list(reports.values())
    if len(missing) < len(best.unheard):
        settled(members)
    add_launches(members, environ)
    return revised(best.found, best.scene._replace(members=members))


def nobody(errors: dict[str, Error]) -> Scene:
    """Return the scene of a cluster in which no member gives a diagnosis, with addresses as
    names."""
    members = []
    for number, (endpoint, error) in enumerate(errors.items(), 1):
        report = pb.MemberReport(id=number, name=endpoint)
        if error.message.startswith("etcdserver: "):
            # It responds, but cannot handle a login. On its own, that may only mean it is cut off.
            report.state = pb.MemberReport.CANDIDATE
            report.secondhand = len(errors) == 1 or "no leader" not in error.message
        else:
            report.silence = silence_of(error)
        members.append(report)
    return Scene(members, round(time.time() * 1000))
