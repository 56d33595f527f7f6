"""Reports why a member has stopped, or cannot start. The modules for this load only on failure."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kvorum._hosting.provisioning.errors import SetupError
from kvorum._member.config import ServerConfig
from kvorum._member.ipc.exit_report import MemberExitReport
from kvorum._wire.net.urls import URL


def format_exit_report(report: MemberExitReport) -> str:
    """Return the reason and the advice, for the terminal."""
    from kvorum._operations.sidecar.insight.exit_reports import exit_report_to_proto
    from kvorum._operations.sidecar.insight.rules.member_exit_reasons import (
        describe_exit_cause,
        suggest_fix_for_exit,
    )

    message = exit_report_to_proto(report)
    return (
        f"The member stopped because {describe_exit_cause(message)}:"
        f" {report.error}\n{suggest_fix_for_exit(message)}"
    )


@contextmanager
def report_listen_failure(config: ServerConfig, url: URL) -> Iterator[None]:
    """Write an exit report if the ``with`` block fails because it cannot listen on ``url``."""
    try:
        yield
    except SetupError as setup_error:
        if isinstance(reason := setup_error.__context__, OSError):
            from kvorum._hosting.assembly.exit_reporter import MemberExitReporter
            from kvorum._member.server.errors import ListenError

            error = ListenError(url, reason)
            error.__cause__ = reason
            MemberExitReporter(config).report_exit(error)
        raise
