"""Watches any number of single keys in one call, so that it receives nothing of their neighbors."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from time import monotonic

from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Client, Unavailable, WatchEvent
from kvorum.client.blocking.watch_stream import WatchStream
from kvorum.client.internal import get_transport, get_view
from kvorum.client.operations.watch import PROGRESS_MARKER, WatchBatch
from kvorum.client.plan import DeadlineExceeded


class KeyWatch(WatchStream):
    """The changes of each key are in order, but one key can be ahead of another. So there is no
    revision from which to continue: after a failure, read the keys again, and start a new watch."""

    def __init__(self, db: Client, keys: Sequence[str], *, after: int) -> None:
        view = get_view(db)
        first, *self._other_keys = map(view.namespace.to_server_key, keys)
        self._after = after
        super().__init__(
            get_transport(db), view, (first, b""), after=after, reports_reconnects=True
        )

    def start(self) -> int:
        position = super().start()
        assert self._call is not None
        with suppress(RpcError):  # `poll` notices
            for key in self._other_keys:
                create = pb.WatchCreateRequest(key=key, start_revision=self._after + 1)
                self._call.send(pb.WatchRequest(create_request=create).SerializeToString())
        return position

    def poll(self, seconds: float) -> list[WatchEvent]:
        """Return the changes that arrive within this time, if any. Raises Unavailable or Compacted
        if the watch has ended."""
        try:
            batch = self.read(monotonic() + seconds)
        except DeadlineExceeded:
            return []
        if not batch:
            raise Unavailable("the watch was interrupted")
        return [change for change, _ in batch if change is not PROGRESS_MARKER]

    def _decode_events(self, response: pb.WatchResponse) -> WatchBatch[WatchEvent]:
        self.rewind(self._after)  # or it would skip the changes of a key that is behind
        return super()._decode_events(response)
