"""A watch client that resumes on another member whenever its stream fails."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Final

from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.http2.core import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.watch_guarantees import Watch
from sim import history_proto_conversion
from sim.request_generator import (
    PROGRESS_REQUEST,
    encode_watch_create_request,
    make_resumed_watch,
    record_watch_response,
)
from tests.e2e.chaos.chaos_member import ChaosMember
from tests.e2e.chaos.watch_attribution import WatchServingMember
from tests.e2e.chaos.workload_clients import RETRY_DELAY_SECONDS, MemberChannelPool

IDLE_TIMEOUT_SECONDS: Final = 3.0
"""A watcher gives up on its stream if it receives nothing for this long. Halfway through the
timeout, it requests a progress notification."""

BROADCAST_WATCH_ID: Final = -1
"""The watch ID of a progress notification that applies to all watches on a stream."""


class ResumingWatcher:
    """Follows one key range by creating a series of watches, each of which resumes where the
    previous one ended.

    ``watches`` lists the watches created so far. ``attributions`` maps the name of each watch to
    the member that served it.
    """

    def __init__(
        self,
        name: str,
        members: Sequence[ChaosMember],
        rng: Random,
        key: bytes,
        end: bytes,
        *,
        start: int,
        prev: bool = False,
    ) -> None:
        self.name = name
        self.stopped = False
        self.watches = [Watch(key, end, start, prev=prev, name=f"{name} #0")]
        self.attributions: dict[str, WatchServingMember] = {}
        self.errors: list[str] = []
        self._rng = rng
        self._pool = MemberChannelPool(members, rng)
        self._received = asyncio.Event()

    @property
    def current_watch(self) -> Watch:
        return self.watches[-1]

    async def run(self) -> None:
        try:
            while not self.stopped:
                await self._run_watch(self.current_watch)
                if not self.stopped:
                    self._pool.switch_member()
                    await asyncio.sleep(RETRY_DELAY_SECONDS)
                    self._append_resumed_watch()
        finally:
            await self._pool.close()

    async def _run_watch(self, watch: Watch) -> None:
        """Run one watch until its stream ends or stays silent for too long."""
        try:
            channel = self._pool.get_channel()
            self.attributions[watch.name] = self._pool.current_member.start_watch_attribution()
            stream = await channel.open_stream(history_proto_conversion.WATCH)
            async with stream:
                await stream.send(encode_watch_create_request(watch, self._rng))
                await self._read_responses(stream, watch)
        except RpcError as error:
            self.errors.append(str(error))
        finally:
            self.attributions[watch.name].close()

    async def _read_responses(self, stream: StreamCall, watch: Watch) -> None:
        progress_requested = False
        while True:
            try:
                async with asyncio.timeout(IDLE_TIMEOUT_SECONDS / 2):
                    message = await stream.recv()
            except TimeoutError:
                if progress_requested:
                    return
                progress_requested = True
                await stream.send(PROGRESS_REQUEST)
                continue
            if message is None or self._handle_response(watch, message):
                return
            progress_requested = False
            if self._rng.random() < 0.002:
                return  # occasionally disconnect to test resuming

    def _handle_response(self, watch: Watch, message: bytes) -> bool:
        """Record a response, and return True if it says that the watch was canceled."""
        response = pb.WatchResponse.FromString(message)
        if (
            response.watch_id == BROADCAST_WATCH_ID
            and not self.attributions[watch.name].has_ordered_progress_notifications()
        ):
            return False
        if response.canceled:
            self.errors.append(f"canceled: {response.cancel_reason} {response.compact_revision}")
        record_watch_response(watch, response)
        self._received.set()
        return bool(response.canceled)

    def _append_resumed_watch(self) -> None:
        watch = make_resumed_watch(self.current_watch)
        watch.name = f"{self.name} #{len(self.watches)}"
        self.watches.append(watch)

    def get_reached_revision(self) -> int:
        """Return the revision up to which this watcher has received all events."""
        return max(watch.get_last_revision() for watch in self.watches)

    async def wait_for_revision(self, revision: int, seconds: float) -> bool:
        """Wait until this watcher reaches a revision. Return False on timeout."""
        try:
            async with asyncio.timeout(seconds):
                while self.get_reached_revision() < revision:
                    self._received.clear()
                    await self._received.wait()
        except TimeoutError:
            return False
        return True
