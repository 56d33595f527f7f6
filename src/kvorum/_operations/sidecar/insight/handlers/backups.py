"""Implements the Backups RPC. `kvorum._operations.sidecar.backup` takes the backups, if that is
enabled."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any, cast

from kvorum._common.types import MemberID
from kvorum._operations.sidecar.insight.handlers.base import FanOutHandler
from kvorum._wire.pb import insightpb as pb


class BackupsHandler(FanOutHandler):
    """Each member reports the state of its backups. The one that receives the request also lists
    the archive, or has another one list it."""

    method = "Backups"
    request_type = pb.BackupsRequest

    async def handle(self, request: pb.BackupsRequest) -> pb.BackupsResponse:
        response = cast("pb.BackupsResponse", await super().handle(request))
        if request.contents and response.reports and self.insight.backups is None:
            response.MergeFrom(await self._fetch_listing(response.reports))
        return response

    async def _fetch_listing(self, reports: Sequence[pb.BackupReport]) -> pb.BackupsResponse:
        """Ask a member that has access to the archive."""
        peer = max(reports, key=lambda report: (report.taking, bool(report.archive)))
        result = await self.insight.peers.query_peer(
            MemberID(peer.member), self.method, pb.BackupsRequest(contents=True), pb.BackupsResponse
        )
        listing = result and result.response
        if not listing:
            return pb.BackupsResponse(
                unlisted=f"{self.context.config.name} has no --backup-to, and {peer.name} has not"
                f" sent its list in time. Ask {peer.name} directly"
            )
        return pb.BackupsResponse(timelines=listing.timelines, unlisted=listing.unlisted)

    async def handle_local(self, request: pb.BackupsRequest) -> pb.BackupsResponse:
        provider = self.insight.backups
        if provider is None:
            return pb.BackupsResponse()
        if request.wish:
            provider.trigger(request.wish)
        # Listing an archive can take longer than other members wait for a response.
        should_list = request.contents and not request.local
        response = await provider.list_archive() if should_list else pb.BackupsResponse()
        response.reports.append(provider.build_report(await self.context.fetch_status()))
        return response

    def merge_responses(
        self, request: Any, responses: Sequence[pb.BackupsResponse]
    ) -> pb.BackupsResponse:
        reports = chain.from_iterable(response.reports for response in responses)
        return pb.BackupsResponse(
            reports=sorted(reports, key=lambda report: report.name),
            timelines=responses[0].timelines,
            unlisted=responses[0].unlisted,
        )
