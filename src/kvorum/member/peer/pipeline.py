"""Send messages without a stream, each in a separate POST request."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from kvorum.member.peer.context import VOTES, Contact, Context
from kvorum.member.peer.posting import PostError, check_posted
from kvorum.member.raft.codec import encode_message
from kvorum.member.raft.types import Message

QUEUE: Final = 64
"""Maximum number of waiting messages, as in etcd."""
WORKERS: Final = 4
"""Maximum number of parallel requests, as in etcd. Messages may arrive out of order, which raft
allows."""

PATH: Final = "/raft"


class Pipeline:
    """Posts messages to one member. Worker tasks start when messages arrive, and exit when none are
    waiting.

    While the member is not responding, most messages are dropped without trying to post them,
    because raft sends a heartbeat every 100 ms, and each would require a connection. Votes are
    always posted, because they are rare, and an election waits for them.
    """

    def __init__(self, ctx: Context, contact: Contact) -> None:
        self._ctx = ctx
        self._contact = contact
        self._queue: deque[Message] = deque()
        self._workers: set[asyncio.Task[None]] = set()
        self._lg = ctx.lg.bind(local_member_id=ctx.local_name, remote_peer_id=contact.name)
        self._lg.info("started HTTP pipelining with remote peer")

    def put(self, message: Message) -> bool:
        """Post a message as soon as a worker is free. Return False if the queue is full."""
        if len(self._queue) >= QUEUE:
            return False
        self._queue.append(message)
        if len(self._workers) < WORKERS:
            self._workers.add(self._ctx.spawn(self._work()))
        return True

    def stop(self) -> None:
        self._queue.clear()
        for worker in self._workers:
            worker.cancel()
        self._lg.info("stopped HTTP pipelining with remote peer")

    async def _work(self) -> None:
        try:
            while self._queue:
                message = self._queue.popleft()
                attempts = self._contact.attempts
                if message.type in VOTES or attempts.is_listening or attempts.begin():
                    await self._post(message)
                else:
                    self._lose()
        finally:
            # Remove the worker here, and not in a callback when the task ends. Otherwise, a message
            # that arrives in between would wait for a worker that has already finished.
            self._workers.discard(asyncio.current_task())

    async def _post(self, message: Message) -> None:
        ctx, contact = self._ctx, self._contact
        url = contact.picker.pick()
        body = encode_message(message)
        headers = {"Content-Type": "application/protobuf", **ctx.us.request_headers()}
        try:
            reply = await ctx.http.request(
                "POST", str(url), PATH, headers=headers, body=body, timeout=ctx.timing.post
            )
            check_posted(ctx, contact, reply, f"{url}{PATH}")
        except (OSError, PostError) as error:
            contact.picker.unreachable(url)
            contact.attempts.failed()
            contact.status.deactivate("write", "pipeline", str(error) or type(error).__name__)
            self._lose()
            return
        contact.attempts.worked()
        contact.status.activate()
        contact.sent.value += len(body)

    def _lose(self) -> None:
        self._contact.send_failures.value += 1
        self._ctx.report_unreachable(self._contact.member)
