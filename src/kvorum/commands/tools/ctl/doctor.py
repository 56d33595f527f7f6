"""``doctor``: report what is wrong with a cluster, and what to do about it.

Kvorum members diagnose their cluster themselves, even without a majority. For etcd members, or if
no member responds, this module applies the same rules to what is visible from outside.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from typing import Final

from kvorum.client.errors import Denied
from kvorum.client.session import Endpoint
from kvorum.commands.tools.ctl.connection import Connection, check_words
from kvorum.commands.tools.ctl.endpoints import EndpointReply, ask_all
from kvorum.commands.tools.ctl.events import FORMATS
from kvorum.commands.tools.ctl.failures import failure
from kvorum.commands.tools.ctl.insights import DIAGNOSE, UNKNOWN_METHOD, ask_member, moment, named
from kvorum.commands.tools.ctl.lastwords import add_local_words
from kvorum.commands.tools.ctl.show import check_format, write, write_json
from kvorum.commands.tools.options import Invocation
from kvorum.common.pb import insightpb as pb
from kvorum.common.stdio import shown
from kvorum.sidecar.insight.rules.diagnosis import diagnose
from kvorum.sidecar.insight.rules.scene import Scene

SOUND: Final = 0
WARNING: Final = 1
FAILING: Final = 2
UNKNOWN: Final = 3
"""Exit codes, as expected by monitoring programs such as Nagios."""

_WORDS: Final = {
    pb.SOUND: "ok",
    pb.LATER: "later",
    pb.WARNING: "WARNING",
    pb.FAILING: "FAILING",
    pb.UNKNOWN: "unknown",
}
_WIDTH: Final = 9
_UNREACHABLE: Final = re.compile(r"^cannot connect to \S+: (\[Errno -?\d+\] )?")
_MUTE: Final = "no response in time"
"""The client's error message for a server that accepts connections but sends nothing."""


def doctor(call: Invocation) -> int:
    check_words(call, 0, 0, "doctor command accepts no arguments")
    name = check_format(call, FORMATS)
    found = diagnosis(call)
    add_local_words(found, os.environ)
    if name == "json":
        write_json(named(found))
    else:
        write("".join(f"{shown(line)}\n" for line in lines(found)))
    return exit_code(found)


def exit_code(found: pb.DiagnoseResponse) -> int:
    severities = [*(one.severity for one in found.facts), *(one.severity for one in found.findings)]
    if pb.FAILING in severities:
        return FAILING
    return WARNING if pb.WARNING in severities else SOUND


def diagnosis(call: Invocation) -> pb.DiagnoseResponse:
    """Return the diagnosis of the cluster that the flags specify."""
    connection = Connection(call)

    def ask(connection: Connection, at: Endpoint) -> pb.DiagnoseResponse:
        return ask_member(call, connection, DIAGNOSE, pb.DiagnoseRequest(), at=at)

    # One member is usually enough, because it asks the others itself.
    told = ask_all(connection, connection.endpoints[:1], ask)
    first = told[0].answer
    if first is not None and first.facts[0].severity != pb.FAILING:
        return first
    # A member that is cut off from the others reports them as down. Trust the best diagnosis.
    if len(connection.endpoints) > 1:
        told += ask_all(connection, connection.endpoints[1:], ask)
    answers = [one.answer for one in told if one.answer is not None]
    if answers:
        return min(answers, key=lambda answer: answer.facts[0].severity)
    errors = [one.error for one in told if one.error is not None]
    if any(error.code == UNKNOWN_METHOD for error in errors):
        from kvorum.commands.tools.ctl.outside import seen_from_outside

        return diagnose(seen_from_outside(call))
    denied = next((error for error in errors if isinstance(error, Denied)), None)
    if denied is not None:
        raise failure(denied, call, code=UNKNOWN)
    return diagnose(nobody(told))


def nobody(told: list[EndpointReply[pb.DiagnoseResponse]]) -> Scene:
    """Return the scene of a cluster in which no member responds, with addresses as names."""
    members = []
    for number, one in enumerate(told, 1):
        assert one.error is not None
        report = pb.MemberReport(id=number, name=one.endpoint)
        # This member responds, but cannot handle the request without a leader.
        if one.error.message.startswith("etcdserver: "):
            report.state = pb.MemberReport.CANDIDATE
        else:
            report.silence = _reason(one.error.message)
        members.append(report)
    return Scene(members, round(time.time() * 1000))


def _reason(text: str) -> str:
    """Return briefly why a server cannot be reached."""
    why = _UNREACHABLE.sub("", text)
    return "it accepts connections but does not respond" if why == _MUTE else why.lower()


def lines(found: pb.DiagnoseResponse) -> Iterator[str]:
    """Yield the state of the cluster, then the findings with their commands."""
    for fact in found.facts:
        detail = f": {fact.detail}" if fact.detail else ""
        yield f"{_WORDS[fact.severity]:<{_WIDTH}}{fact.answer}{detail}".rstrip(".")
    yield ""
    for finding in (*found.findings, *found.next):
        yield f"{_WORDS[finding.severity]:<{_WIDTH}}{_text(finding)}"
        if finding.command:
            on = f"   (on {finding.on})" if finding.on else ""
            yield f"{'':<{_WIDTH}}do: {finding.command}{on}"
    if not found.findings:
        yield f"{_WORDS[pb.SOUND]:<{_WIDTH}}No problems found: {found.checks} checks passed."


def _text(finding: pb.Finding) -> str:
    """Return what is wrong, the evidence, and the date."""
    fault, figures = finding.fault, f" {finding.figures}".rstrip()
    if finding.HasField("ended") or not finding.HasField("since"):
        return f"{fault}{figures}"
    if finding.since > time.time() * 1000:
        day = time.strftime("%-d %b %Y", time.gmtime(finding.since / 1000))
        return f"{fault.removesuffix('.')} on {day}.{figures}"
    return f"{fault}{figures} Since {moment(finding.since)}."
