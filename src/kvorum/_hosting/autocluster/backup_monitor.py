"""Tells a node's applications when backups fail, and backs up their writes when they leave."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, NoReturn

from kvorum._wire.pb import insightpb as pb
from kvorum.client import Client
from kvorum.client.errors import Error
from kvorum.client.internal import send
from kvorum.client.rpc_methods import RpcMethod

_BACKUPS: Final = RpcMethod(
    "/insightpb.Insight/Backups", pb.BackupsResponse, retryable=True, local=True
)
_CHECK_SECONDS: Final = 2.0
_BACKUP_WAIT_SECONDS: Final = 7.0
"""How long an application that leaves waits for the backup, like a member that stops."""
_BACKUP_POLL_SECONDS: Final = 0.1


def back_up_writes(client: Client) -> str:
    """Have the cluster's latest writes backed up now. Return a message if that fails."""
    deadline = time.monotonic() + _BACKUP_WAIT_SECONDS
    revision, first, reason = 0, None, "no member is taking the backups"
    while time.monotonic() < deadline:
        try:
            revision = revision or client.revision()
            request = pb.BackupsRequest(wish=pb.BackupsRequest.CHANGES)
            response = send(client, _BACKUPS, request)
        except Error as error:
            reason = str(error)
        else:
            for report in response.reports:
                reason = next(iter(report.errors), report.damage or reason)
                if report.taking and report.full_name and report.archived >= revision:
                    # Leases and users have no revisions, so wait for the next check, too.
                    if first not in (None, report.newest):
                        return ""
                    first = report.newest
                elif report.taking and not (report.errors or report.damage):
                    reason = "the upload did not finish in time"
        time.sleep(_BACKUP_POLL_SECONDS)
    unsaved = f"its writes up to revision {revision}" if revision else "its latest writes"
    return (
        f"this process is leaving without a complete backup of {unsaved}: {reason}. The member"
        " keeps trying while other processes use it"
    )


def monitor_backups(client: Client, warn: Callable[[str], None]) -> NoReturn:
    """Report each change in the errors of this node's member."""
    reported = list[str]()
    while True:
        errors = list[str]()
        try:
            response = send(client, _BACKUPS, pb.BackupsRequest(local=True))
        except Error:
            errors = reported  # the node reports a member that does not serve
        else:
            for report in response.reports:
                errors += report.errors
                if report.damage:
                    errors.append(f"the newest backup cannot be restored: {report.damage}")
        if errors != reported:
            warn(_describe(reported := errors))
        time.sleep(_CHECK_SECONDS)


def _describe(errors: list[str]) -> str:
    if errors:
        return f"the backups need attention: {'; '.join(errors)}"
    return "this instance no longer has a problem with the backups"
