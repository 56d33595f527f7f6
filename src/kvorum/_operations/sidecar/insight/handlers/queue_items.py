"""Implements the QueueItems RPC: one page of a queue's tasks or jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvorum._common import errors
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.field_visibility import AccessLevel
from kvorum._operations.sidecar.insight.handlers.base import InsightHandler
from kvorum._operations.sidecar.insight.handlers.revision_authors import fill_in_revision_authors
from kvorum._operations.sidecar.insight.store_keys import MemberStoreKeys
from kvorum._wire.pb import insightpb as pb

if TYPE_CHECKING:
    from kvorum._toolkit.listing.pages import QueuePage

DEFAULT_ITEMS: Final = 50
MAX_ITEMS: Final = 100
"""The sidecar handles no other request while it reads a page."""


class InvalidPageError(
    errors.EtcdError,
    code=errors.Code.INVALID_ARGUMENT,
    message="kvorum: this is not the start of a page; use what the previous page names",
):
    """A request's ``start`` is not from a response."""


class LaterQueueError(
    errors.EtcdError,
    code=errors.Code.FAILED_PRECONDITION,
    message="kvorum: this queue is from a later release of Kvorum",
):
    """A queue has a format that this member cannot read."""


class QueueItemsHandler(InsightHandler):
    """The server has checked that the caller may read all keys with the request's prefix."""

    method = "QueueItems"
    request_type = pb.QueueItemsRequest
    access_level = AccessLevel.READERS

    async def handle_local(self, request: pb.QueueItemsRequest) -> pb.QueueItemsResponse:
        page = _read_page(await self.context.files.refresh(), request)
        writers = [pb.Writer(revision=item.revision) for item in page.items if item.age is None]
        await fill_in_revision_authors(self.insight, writers)
        now = self.context.unix_time()
        ages = {one.revision: max(now - one.time / 1000, 0) for one in writers if one.time}
        items = (
            pb.QueueItem(
                id=item.id,
                name=item.name,
                state=item.state,
                age=ages.get(item.revision, item.age),
                attempts=item.attempts,
                arguments=item.arguments,
            )
            for item in page.items
        )
        return pb.QueueItemsResponse(items=items, next=page.next or "")


def _read_page(store: StoreReader, request: pb.QueueItemsRequest) -> QueuePage:
    # These import the whole client.
    from kvorum._toolkit.listing.jobs import list_jobs
    from kvorum._toolkit.listing.reads import read_store
    from kvorum._toolkit.listing.tasks import list_tasks
    from kvorum.client.format_marker import LaterFormat
    from kvorum.client.namespace import key_to_str

    limit = min(request.limit, MAX_ITEMS) if request.limit > 0 else DEFAULT_ITEMS
    start, arguments = request.start, request.arguments
    if request.kind == pb.Queue.CELERY:
        prefix, name = request.prefix, key_to_str(request.name)
        reading = list_tasks(name, start=start, limit=limit, arguments=arguments)
    else:  # The request's name could lead to keys whose permissions were not checked.
        prefix, name = b"", key_to_str(request.prefix.removesuffix(b"/"))
        reading = list_jobs(name, start=start, limit=limit, arguments=arguments)
    try:
        return read_store(MemberStoreKeys(store), prefix, reading)
    except LaterFormat:
        raise LaterQueueError from None
    except ValueError:
        raise InvalidPageError from None
