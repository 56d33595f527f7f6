"""Rewrites the messages nested in a request or a response, without blocking other clients."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final

from google.protobuf.message import Message

from kvorum._common import errors
from kvorum._member.server.job_limiter import JobLimiter

MAX_INLINE_MESSAGES: Final = 32
"""The number of nested messages that are processed without yielding to the event loop."""
MESSAGES_PER_STEP: Final = 256
"""Further messages are processed in steps of this size, which take about a millisecond each."""
MAX_NESTED_MESSAGES: Final = 100_000
"""Far more than a member accepts, unless its ``--max-txn-ops`` is over 10,000."""


def iter_nested_messages(message: Message, limit: int = sys.maxsize) -> Iterator[Any]:
    """Iterate over a message and all messages inside it. Raises errors.TooManyOps as soon as it is
    known that there are more than ``limit``."""
    stack: list[Iterator[Any]] = [iter((message,))]
    while stack:
        if (current := next(stack[-1], None)) is None:
            stack.pop()
            continue
        yield current
        for field, value in current.ListFields():
            if field.message_type is not None:
                children = (value,) if isinstance(value, Message) else value
                limit -= len(children)
                stack.append(iter(children))
        if limit < 0:
            raise errors.TooManyOps


class MessageRewriter:
    """Rewrites messages in steps: one step per event loop iteration, round-robin among clients."""

    def __init__(self) -> None:
        self._step_limiter = JobLimiter(1)

    async def rewrite(
        self, remaining: Iterator[Any], transform: Callable[[Any], None], client: object
    ) -> None:
        """Call ``transform`` on each message from `iter_nested_messages`. Raises
        errors.TooManyOps."""
        has_more = _rewrite_batch(remaining, transform, MAX_INLINE_MESSAGES)
        while has_more:
            await self.yield_to_other_clients(client)
            has_more = _rewrite_batch(remaining, transform, MESSAGES_PER_STEP)

    async def yield_to_other_clients(self, client: object) -> None:
        """Return when this client may take a step, such as copying a large message."""
        async with self._step_limiter.acquire_slot(client):
            await asyncio.sleep(0)


def _rewrite_batch(remaining: Iterator[Any], transform: Callable[[Any], None], count: int) -> bool:
    """Rewrite up to ``count`` messages. Return whether there may be more."""
    processed = 0
    for message in islice(remaining, count):
        transform(message)
        processed += 1
    return processed == count
