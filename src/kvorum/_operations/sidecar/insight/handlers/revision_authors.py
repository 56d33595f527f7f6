"""Implements the Writers RPC: who wrote a revision, according to all members."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvorum._common import errors
from kvorum._operations.sidecar.insight.handlers.base import FanOutHandler
from kvorum._operations.sidecar.insight.state import InsightState
from kvorum._wire.pb import insightpb as pb

MAX_REVISIONS: Final = 1000
"""Maximum number of revisions in a request."""


class TooManyRevisionsError(
    errors.EtcdError,
    code=errors.Code.INVALID_ARGUMENT,
    message=f"kvorum: request the writers of at most {MAX_REVISIONS} revisions at once",
):
    """A request names more revisions than `MAX_REVISIONS`."""


class RevisionAuthorsHandler(FanOutHandler):
    """Who wrote some revisions."""

    method = "Writers"
    request_type = pb.WritersRequest

    async def handle_local(self, request: pb.WritersRequest) -> pb.WritersResponse:
        if len(request.revisions) > MAX_REVISIONS:
            raise TooManyRevisionsError
        revision_at_time = (
            self.insight.authors.find_revision_at_time(request.at)
            if request.HasField("at")
            else None
        )
        writers = self.insight.authors
        messages = (
            pb.Writer(revision=revision, **writers.get(revision)._asdict())
            for revision in request.revisions
        )
        return pb.WritersResponse(writers=messages, at=revision_at_time)

    def merge_responses(
        self, request: pb.WritersRequest, responses: Sequence[pb.WritersResponse]
    ) -> pb.WritersResponse:
        count = len(request.revisions)
        reports = [response.writers for response in responses if len(response.writers) == count]
        revisions = sorted(response.at for response in responses if response.HasField("at"))
        return pb.WritersResponse(
            writers=map(_merge_author_reports, zip(*reports, strict=True)),
            # The median, because one clock may be wrong. Of two, use the higher revision, which is
            # from the member that applied the writes first.
            at=revisions[len(revisions) // 2] if revisions else None,
        )


def _merge_author_reports(reports: Sequence[pb.Writer]) -> pb.Writer:
    """Merge what several members know about the same revision."""
    writer = pb.Writer()
    for report in reports:
        writer.MergeFrom(report)
    times = sorted(report.time for report in reports if report.HasField("time"))
    if times:
        # The median, because one clock may be wrong. Of two, use the earlier time, which is from
        # the member that applied the write first.
        writer.time = times[(len(times) - 1) // 2]
    return writer


async def fill_in_revision_authors(insight: InsightState, writers: Sequence[pb.Writer]) -> None:
    """Complete messages that have only a revision."""
    revisions = sorted({writer.revision for writer in writers})
    resolved: dict[int, pb.Writer] = {}
    for start in range(0, len(revisions), MAX_REVISIONS):
        request = pb.WritersRequest(revisions=revisions[start : start + MAX_REVISIONS])
        response = await insight.query(RevisionAuthorsHandler.method, request)
        resolved.update(zip(request.revisions, response.writers, strict=True))
    for writer in writers:
        writer.CopyFrom(resolved[writer.revision])
