"""Send messages without a stream, each in a separate POST request."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from kvorum._member.peer.post_response import PostRejectedError, check_post_response
from kvorum._member.peer.transport_context import VOTE_MSGS, RemotePeerState, TransportContext
from kvorum._member.raft.codec import encode_message
from kvorum._member.raft.types import Message

MAX_QUEUED_MESSAGES: Final = 64
"""Maximum number of waiting messages, as in etcd."""
MAX_WORKERS: Final = 4
"""Maximum number of parallel requests, as in etcd. Messages may arrive out of order, which raft
allows."""

PIPELINE_PATH: Final = "/raft"


class Pipeline:
    """Posts messages to one member. Worker tasks start when messages arrive, and exit when none are
    waiting.

    While the member is not responding, most messages are dropped without trying to post them,
    because raft sends a heartbeat every 100 ms, and each would require a connection. Votes are
    always posted, because they are rare, and an election waits for them.
    """

    def __init__(self, ctx: TransportContext, peer_state: RemotePeerState) -> None:
        self._ctx = ctx
        self._peer_state = peer_state
        self._queue: deque[Message] = deque()
        self._workers: set[asyncio.Task[None]] = set()
        self._lg = ctx.lg.bind(local_member_id=ctx.local_id_hex, remote_peer_id=peer_state.id_hex)
        self._lg.info("started HTTP pipelining with remote peer")

    def enqueue(self, message: Message) -> bool:
        """Post a message as soon as a worker is free. Return False if the queue is full."""
        if len(self._queue) >= MAX_QUEUED_MESSAGES:
            return False
        self._queue.append(message)
        if len(self._workers) < MAX_WORKERS:
            self._workers.add(self._ctx.spawn_task(self._run_worker()))
        return True

    def stop(self) -> None:
        self._queue.clear()
        for worker in self._workers:
            worker.cancel()
        self._lg.info("stopped HTTP pipelining with remote peer")

    async def _run_worker(self) -> None:
        try:
            while self._queue:
                message = self._queue.popleft()
                backoff = self._peer_state.backoff
                if message.type in VOTE_MSGS or backoff.is_listening or backoff.try_start_attempt():
                    await self._post_message(message)
                else:
                    self._report_send_failure()
        finally:
            # Remove the worker here, and not in a callback when the task ends. Otherwise, a message
            # that arrives in between would wait for a worker that has already finished.
            self._workers.discard(asyncio.current_task())

    async def _post_message(self, message: Message) -> None:
        ctx, peer_state = self._ctx, self._peer_state
        url = peer_state.picker.pick()
        body = encode_message(message)
        headers = {"Content-Type": "application/protobuf", **ctx.identity.build_request_headers()}
        try:
            response = await ctx.http.request(
                "POST", str(url), PIPELINE_PATH, headers=headers, body=body, timeout=ctx.timing.post
            )
            check_post_response(ctx, peer_state, response, f"{url}{PIPELINE_PATH}")
        except (OSError, PostRejectedError) as error:
            peer_state.picker.mark_unreachable(url)
            peer_state.backoff.record_failure()
            peer_state.status.deactivate("write", "pipeline", str(error) or type(error).__name__)
            self._report_send_failure()
            return
        peer_state.backoff.reset()
        peer_state.status.activate()
        peer_state.sent_bytes.value += len(body)

    def _report_send_failure(self) -> None:
        self._peer_state.send_failures.value += 1
        self._ctx.report_unreachable(self._peer_state.member)
