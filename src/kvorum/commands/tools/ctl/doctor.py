"""``doctor``: report what is wrong with a cluster, and what to do about it.

`consulting` gets the diagnosis, and this module prints it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from typing import Final

from kvorum.commands.tools.ctl.connection import check_words
from kvorum.commands.tools.ctl.consulting import UNKNOWN, diagnosis
from kvorum.commands.tools.ctl.events import FORMATS
from kvorum.commands.tools.ctl.insights import moment, named
from kvorum.commands.tools.ctl.local import add_local_words
from kvorum.commands.tools.ctl.show import check_format, write, write_json
from kvorum.commands.tools.options import Invocation
from kvorum.common.pb import insightpb as pb
from kvorum.common.stdio import shown

SOUND: Final = 0
WARNING: Final = 1
FAILING: Final = 2
"""Exit codes, as expected by monitoring programs such as Nagios."""

_WORDS: Final = {
    pb.SOUND: "ok",
    pb.LATER: "later",
    pb.WARNING: "WARNING",
    pb.FAILING: "FAILING",
    pb.UNKNOWN: "unknown",
}
_WIDTH: Final = 9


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
    severities = [*map(_severity, found.facts), *(one.severity for one in found.findings)]
    if pb.FAILING in severities:
        return FAILING
    if found.facts[0].severity == pb.UNKNOWN:
        return UNKNOWN
    return WARNING if pb.WARNING in severities else SOUND


def _severity(fact: pb.Fact) -> pb.Severity.ValueType:
    """A line has only one mark, and a partial failure must not be marked as ok."""
    return fact.detail_severity if fact.severity == pb.SOUND else fact.severity


def lines(found: pb.DiagnoseResponse) -> Iterator[str]:
    """Yield the state of the cluster, then the findings with their commands."""
    for fact in found.facts:
        detail = f": {fact.detail}" if fact.detail else ""
        yield f"{_WORDS[_severity(fact)]:<{_WIDTH}}{fact.answer}{detail}".rstrip(".")
    yield ""
    is_sound = exit_code(found) == SOUND
    # A certificate that is valid for months only distracts from a problem that exists now.
    later = [one for one in found.next if is_sound or one.rule != "certificate-later"]
    for finding in (*found.findings, *later):
        yield f"{_WORDS[finding.severity]:<{_WIDTH}}{_text(finding)}"
        if finding.first:
            yield f"{'':<{_WIDTH}}first: {finding.first}"
        if finding.command:
            on = f"   (on {finding.on})" if finding.on else ""
            yield f"{'':<{_WIDTH}}do: {finding.command}{on}"
    if not found.findings and _severity(found.facts[0]) == pb.SOUND:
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
