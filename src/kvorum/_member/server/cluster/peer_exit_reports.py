"""Stores the exit reports of other members until those members restart.

The server stores them rather than the sidecar: a member that is stopping cannot wait for a sidecar
to start, and only the server sees every new connection.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.types import MemberID
from kvorum._member.ipc.exit_report import MemberExitReport, decode_exit_report
from kvorum._member.membership import RaftCluster
from kvorum._wire.http2.server.http_messages import (
    HttpRequest,
    HttpResponse,
    method_not_allowed_response,
    text_response,
)

EXIT_GRACE_SECONDS: Final = 5.0
"""A member that is still connected this many seconds after its exit report has not stopped."""

lg = get_logger()


@dataclass(eq=False, repr=False)
class ExitReportStore:
    """The latest exit report of each member. ``active_since`` is `Transport.active_since`, and
    ``clock`` returns the event loop's time.

    Withdrawn reports are kept, so that they can overrule a member that missed the restart.
    """

    cluster: RaftCluster
    active_since: Callable[[MemberID], float | None]
    clock: Callable[[], float]
    _reports: dict[MemberID, tuple[MemberExitReport, float]] = field(default_factory=dict)

    def handle_request(self, request: HttpRequest) -> HttpResponse:
        """Store an exit report that another member has posted."""
        if request.method != "POST":
            return method_not_allowed_response("POST")
        try:
            report = decode_exit_report(request.body)
        except ValueError as error:
            return text_response(400, f"invalid exit report: {error}")
        member = MemberID(report.member)
        if member == self.cluster.local or member not in self.cluster.members:
            return text_response(400, "not the id of another member")
        self._reports[member] = (report, self.clock())
        if not report.withdrawn:
            lg.warn("another member has stopped", member_id=f"{member:x}", error=report.error)
        return HttpResponse(204, b"", [])

    def withdraw_stale_reports(self) -> None:
        """Withdraw the reports of members that are connected again. Call this periodically."""
        for member, (report, received_at) in list(self._reports.items()):
            since = self.active_since(member)
            if member not in self.cluster.members:
                del self._reports[member]
            elif since is not None and (
                since > received_at or self.clock() > received_at + EXIT_GRACE_SECONDS
            ):
                self._reports[member] = (report._replace(withdrawn=True), received_at)

    def encode_reports(self) -> list[bytes]:
        """Return all exit reports, encoded for the sidecar."""
        self.withdraw_stale_reports()
        return [report.encode() for report, _ in self._reports.values()]
