"""Changes the messages inside a request or a response, without keeping other clients waiting."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final

from google.protobuf.message import Message

from kvorum.common import errors
from kvorum.member.server.places import Places

FEW_PARTS: Final = 32
"""This many parts are handled at once."""
STEP_PARTS: Final = 256
"""Further ones are handled in steps of this size, which take about a millisecond."""
MAX_REQUEST_PARTS: Final = 100_000
"""Far more than a member accepts, unless its ``--max-txn-ops`` is over 10,000."""


def parts(message: Message, most: int = sys.maxsize) -> Iterator[Any]:
    """Iterate over a message and all messages inside it. Raises errors.TooManyOps as soon as it is
    known that there are more than ``most``."""
    levels: list[Iterator[Any]] = [iter((message,))]
    while levels:
        if (part := next(levels[-1], None)) is None:
            levels.pop()
            continue
        yield part
        for field, value in part.ListFields():
            if field.message_type is not None:
                inner = (value,) if isinstance(value, Message) else value
                most -= len(inner)
                levels.append(iter(inner))
        if most < 0:
            raise errors.TooManyOps


class Rewriter:
    """Takes one step per turn of the event loop, for which the clients take turns."""

    def __init__(self) -> None:
        self._steps = Places(1, sys.maxsize)  # the calls of each client are limited already

    async def rewrite(
        self, remaining: Iterator[Any], change: Callable[[Any], None], client: object
    ) -> None:
        """Call ``change`` with each of the `parts` of a message. Raises errors.TooManyOps."""
        has_more = _change_some(remaining, change, FEW_PARTS)
        while has_more:
            await self.wait_for_turn(client)
            has_more = _change_some(remaining, change, STEP_PARTS)

    async def wait_for_turn(self, client: object) -> None:
        """Return when this client may take a step, such as copying a large message."""
        async with self._steps.one_for(client):
            await asyncio.sleep(0)


def _change_some(remaining: Iterator[Any], change: Callable[[Any], None], count: int) -> bool:
    """Change up to ``count`` parts. Return whether there may be more."""
    done = 0
    for part in islice(remaining, count):
        change(part)
        done += 1
    return done == count
