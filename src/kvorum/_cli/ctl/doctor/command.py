"""``doctor``: report what is wrong with a cluster, and what to do about it.

`diagnosis_collector` gets the diagnosis, and this module prints it.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterator
from typing import Final

from kvorum._cli.ctl.cluster_events import OUTPUT_FORMATS
from kvorum._cli.ctl.connection import require_args
from kvorum._cli.ctl.doctor.command_target import add_target_to_commands
from kvorum._cli.ctl.doctor.diagnosis_collector import EXIT_UNKNOWN, collect_diagnosis
from kvorum._cli.ctl.doctor.local_member_files import add_local_exit_reports, add_wait_reason
from kvorum._cli.ctl.doctor.public_secret import add_secret_problem
from kvorum._cli.ctl.doctor.releases import (
    check_expected_release,
    check_own_release,
    describe_releases,
)
from kvorum._cli.ctl.insight_client import format_short_time, message_to_dict
from kvorum._cli.ctl.local_member_defaults import OTHER_MEMBERS_KEY
from kvorum._cli.ctl.printer import check_output_format, print_json, write_stdout
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._common.stdio import escape_for_terminal
from kvorum._hosting.provisioning.member_dir import find_local_member_dir
from kvorum._hosting.provisioning.wait_reasons import load_wait_reason
from kvorum._wire.pb import insightpb as pb
from kvorum.version import VERSION

# Monitoring programs such as Nagios expect these codes.
EXIT_HEALTHY: Final = 0
"""No problems were found."""
EXIT_WARNING: Final = 1
"""Warning: the cluster may fail soon, could not survive another failure, or has a stuck queue."""
EXIT_FAILING: Final = 2
"""Something has failed, no member responds, or the check of ``--release`` has failed."""

_SEVERITY_LABELS: Final = {
    pb.SOUND: "ok",
    pb.NOTE: "note",
    pb.LATER: "later",
    pb.WARNING: "WARNING",
    pb.FAILING: "FAILING",
    pb.UNKNOWN: "unknown",
}
_LABEL_STYLES: Final = {"ok": "green", "WARNING": "bold yellow", "FAILING": "bold red"}
_LABEL_WIDTH: Final = 9
_VERSION_PATTERN: Final = r"\d+\.\d+\.\d[\w.+]*"


def run_doctor(invocation: Invocation) -> int:
    require_args(invocation, 0, 0, "doctor command accepts no arguments")
    output_format = check_output_format(invocation, OUTPUT_FORMATS)
    expected_release = _get_expected_release(invocation)
    is_local = OTHER_MEMBERS_KEY in invocation.explicit_flags
    wait_reason = load_wait_reason(find_local_member_dir(os.environ)) if is_local else ""
    try:
        response = collect_diagnosis(invocation)
    except CommandError as error:
        if wait_reason:
            raise CommandError(f"{error}\nWaiting: {wait_reason}.", EXIT_UNKNOWN) from None
        raise
    add_local_exit_reports(response, os.environ)
    add_wait_reason(response, wait_reason)
    if is_local:
        add_secret_problem(response, find_local_member_dir(os.environ))
    if expected_release:
        check_expected_release(response, expected_release)
    elif is_local:
        check_own_release(response)
    add_target_to_commands(response, invocation, os.environ)
    if output_format == "json":
        print_json(message_to_dict(response))
    else:
        _print_lines(map(escape_for_terminal, format_diagnosis(response)))
    return compute_exit_code(response)


def _get_expected_release(invocation: Invocation) -> str:
    text: str = invocation["release"]
    version = text.removeprefix("v")  # as in a Git tag
    # An unset variable in a script must not turn the check off.
    if "release" in invocation.explicit_flags and not re.fullmatch(_VERSION_PATTERN, version):
        raise CommandError(
            f'--release needs a version such as {VERSION}, not "{text}"', EXIT_BAD_ARGS
        )
    return version


def _print_lines(lines: Iterator[str]) -> None:
    """In a terminal, color the labels, and wrap the text beside them."""
    if not sys.stdout.isatty():
        write_stdout("".join(f"{line}\n" for line in lines))
        return
    from rich.console import Console
    from rich.text import Text

    console = Console()
    for line in lines:
        label, text = line[:_LABEL_WIDTH], Text(line[_LABEL_WIDTH:])
        # Commands have no label. A line break would end up in the shell when one is copied.
        if label.strip():
            wrapped = text.wrap(console, max(console.width - _LABEL_WIDTH, 20))
            text = Text("\n" + " " * _LABEL_WIDTH).join(wrapped)
        style = _LABEL_STYLES.get(label.strip(), "")
        console.print(Text.assemble((label, style), text), soft_wrap=True)


def compute_exit_code(response: pb.DiagnoseResponse) -> int:
    severities = [
        *map(_get_effective_severity, response.facts),
        *(finding.severity for finding in response.findings),
    ]
    if pb.FAILING in severities:
        return EXIT_FAILING
    if response.facts[0].severity == pb.UNKNOWN:
        return EXIT_UNKNOWN
    return EXIT_WARNING if pb.WARNING in severities else EXIT_HEALTHY


def _get_effective_severity(fact: pb.Fact) -> pb.Severity.ValueType:
    """A line has only one label, and a partial failure must not be marked as ok."""
    return fact.detail_severity if fact.severity == pb.SOUND else fact.severity


def format_diagnosis(response: pb.DiagnoseResponse) -> Iterator[str]:
    """Yield the state of the cluster, then the findings with their commands."""
    for fact in response.facts:
        detail = f": {fact.detail}" if fact.detail else ""
        label = _SEVERITY_LABELS[_get_effective_severity(fact)]
        yield f"{label:<{_LABEL_WIDTH}}{fact.answer}{detail}".rstrip(".")
    if any(member.release for member in response.members):
        releases = describe_releases(response.members)
        yield f"{_SEVERITY_LABELS[pb.NOTE]:<{_LABEL_WIDTH}}Release: {releases}"
    yield ""
    is_healthy = compute_exit_code(response) == EXIT_HEALTHY
    # A certificate that is valid for months only distracts from a problem that exists now.
    upcoming = [
        finding for finding in response.next if is_healthy or finding.rule != "certificate-later"
    ]
    for finding in (*response.findings, *upcoming):
        yield f"{_SEVERITY_LABELS[finding.severity]:<{_LABEL_WIDTH}}{_format_finding(finding)}"
        if finding.command:
            location = f"   (on {finding.on})" if finding.on else ""
            yield f"{'':<{_LABEL_WIDTH}}do: {finding.command}{location}"
    if not response.findings and _get_effective_severity(response.facts[0]) == pb.SOUND:
        yield (
            f"{_SEVERITY_LABELS[pb.SOUND]:<{_LABEL_WIDTH}}No problems found: {response.checks}"
            " checks passed."
        )


def _format_finding(finding: pb.Finding) -> str:
    """Return what is wrong, the evidence, and the date."""
    fault, figures = finding.fault, f" {finding.figures}".rstrip()
    if finding.HasField("ended") or not finding.HasField("since"):
        return f"{fault}{figures}"
    if finding.since > time.time() * 1000:
        day = time.strftime("%-d %b %Y", time.gmtime(finding.since / 1000))
        return f"{fault.removesuffix('.')} on {day}.{figures}"
    return f"{fault}{figures} Since {format_short_time(finding.since)}."
