"""Simulated watch clients. When a stream breaks, the client resumes its watch on any available
member."""

from __future__ import annotations

from typing import Final

from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.watch_guarantees import Watch
from sim import history_proto_conversion
from sim.grpc_calls import CODE_UNAVAILABLE, CallResult, SimClientCall
from sim.kv_clients import RETRY_INTERVAL_SECONDS, RpcClient
from sim.request_generator import (
    PROGRESS_REQUEST,
    encode_watch_create_request,
    make_resumed_watch,
    record_watch_response,
)

PROGRESS_INTERVAL_SECONDS: Final = 1.0
"""How often to request a progress notification at the end of a run."""


class WatchClient:
    """Watches one key range, reconnecting as needed. ``watches`` has an entry for each stream that
    the client has opened."""

    def __init__(self, rpc: RpcClient, key: bytes, end: bytes, *, prev: bool) -> None:
        self.stopped = False
        self._stays_connected = False
        self.watches: list[Watch] = []
        self._rpc = rpc
        self._key = key
        self._end = end
        self._prev = prev
        self._call: SimClientCall | None = None
        self._read_time = rpc.random.choice([0.0, 0.0, 0.1, 0.4])

    def start(self) -> None:
        self._open_watch(Watch(self._key, self._end, 0, prev=self._prev))
        self._schedule_random_action()

    @property
    def current_watch(self) -> Watch:
        return self.watches[-1]

    def _open_watch(self, watch: Watch) -> None:
        watch.name = f"{self._rpc.name} #{len(self.watches)}"
        self.watches.append(watch)
        request = encode_watch_create_request(watch, self._rpc.random)
        self._call = self._rpc.open_stream(
            history_proto_conversion.WATCH,
            lambda message: self._on_response(watch, message),
            lambda outcome: self._on_stream_end(watch, outcome),
            self._read_time,
        )
        if self._call is None:
            self._rpc.scheduler.call_later(
                RETRY_INTERVAL_SECONDS, self._on_stream_end, watch, CallResult(CODE_UNAVAILABLE)
            )
        else:
            self._call.send(request)
            if self._rpc.random.random() < 0.3:
                self._call.send(PROGRESS_REQUEST)

    def _on_response(self, watch: Watch, message: bytes) -> None:
        response = pb.WatchResponse.FromString(message)
        record_watch_response(watch, response)
        if response.canceled and self._call is not None:
            self._call.end(CallResult(CODE_UNAVAILABLE, error="canceled"))

    def _on_stream_end(self, watch: Watch, outcome: CallResult) -> None:
        """Resume the watch after the last revision that was received in full."""
        if self.stopped or watch is not self.current_watch:
            return
        self._open_watch(make_resumed_watch(watch))

    def _schedule_random_action(self) -> None:
        self._rpc.scheduler.call_later(
            self._rpc.random.expovariate(1 / 1.5), self._request_progress_or_reconnect
        )

    def _request_progress_or_reconnect(self) -> None:
        """Randomly either request a progress notification or reconnect."""
        if self.stopped or self._stays_connected:
            return
        self._schedule_random_action()
        if self._call is None or self._call.ended:
            return
        if self._rpc.random.random() < 0.6:
            self._call.send(PROGRESS_REQUEST)
        else:
            self._call.end(CallResult(CODE_UNAVAILABLE, error="left"))

    def start_progress_polling(self) -> None:
        """Stop reconnecting, and start requesting progress notifications at a fixed interval. If
        the interval were random, the run might end before the next request was sent."""
        self._stays_connected = True
        # A slow disk divides history into many responses. If the client stayed slow, it would need
        # longer to read them than the cluster is given to recover.
        self._read_time = 0.0
        if self._call is not None:
            self._call.read_time = 0.0
        self._poll_progress()

    def _poll_progress(self) -> None:
        if self._call is not None and not self._call.ended:
            self._call.send(PROGRESS_REQUEST)
        self._rpc.scheduler.call_later(PROGRESS_INTERVAL_SECONDS, self._poll_progress)
