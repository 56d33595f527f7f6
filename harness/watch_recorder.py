"""Records the responses of a watch in a background thread."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import closing

from harness.grpc_client import WATCH_PATH, GrpcClient, RpcResult
from harness.polling import HANG_SECONDS
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.watch_guarantees import Watch
from sim.request_generator import record_watch_response

Metadata = Sequence[tuple[str, str]]


class WatchRecorder:
    """Creates ``watch`` on a new stream, and appends the responses to it."""

    def __init__(self, client: GrpcClient, watch: Watch, metadata: Metadata = ()) -> None:
        self._watch = watch
        self._changed = threading.Condition()
        self._has_ended = False
        self._stream = client.open_stream(WATCH_PATH, metadata=metadata)
        self._stream.start(self._on_message, self._on_end)
        create = pb.WatchCreateRequest(
            key=watch.key, range_end=watch.end, start_revision=watch.start, prev_kv=watch.prev
        )
        self._stream.send(pb.WatchRequest(create_request=create).SerializeToString())

    def _on_message(self, message: bytes) -> None:
        response = pb.WatchResponse.FromString(message)
        with self._changed:
            record_watch_response(self._watch, response)
            self._has_ended |= response.canceled
            self._changed.notify_all()

    def _on_end(self, _: RpcResult) -> None:
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()

    def wait_for_revision(self, revision: int) -> None:
        """Wait for the events up to ``revision``. A timeout raises no error, because the checks of
        the history say which events are missing."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._has_ended or self._watch.get_resume_revision() > revision,
                HANG_SECONDS,
            )

    def close(self) -> None:
        self._stream.close()


def read_watch(client: GrpcClient, watch: Watch, until: int, metadata: Metadata = ()) -> Watch:
    """Run ``watch`` until the revision ``until``, which must have an event for it. Return it."""
    with closing(WatchRecorder(client, watch, metadata)) as recorder:
        recorder.wait_for_revision(until)
    return watch
