"""Follows the broadcasts that a temporary queue is bound to."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NoReturn

from kvorum._toolkit.aio.call_context import RecipeCallContext
from kvorum._toolkit.large_values import read_async
from kvorum._toolkit.layouts.task_queues import BROADCASTS, SPLIT_SUFFIX
from kvorum.client import AsyncClient, Compacted
from kvorum.integrations.celery.broker.routing import escape


def list_prefixes(exchange: str, kind: str, pattern: str) -> list[str]:
    """Return where the broadcasts are that can match a binding: the small ones, and the large."""
    word = pattern.partition(".")[0]
    subject = "" if kind == "fanout" or word in ("*", "#") else escape(word)
    return [f"{BROADCASTS}{escape(exchange)}{suffix}/{subject}" for suffix in ("", SPLIT_SUFFIX)]


async def follow(
    db: AsyncClient, prefix: str, after: int | None, deliver: Callable[[bytes], None]
) -> NoReturn:
    """Deliver the broadcasts after a revision, or from now on. Waits through outages."""
    context = RecipeCallContext(db, "the listener for broadcasts", None)

    async def watch(after: int | None) -> None:
        async with db.watch(prefix=prefix, after=after) as changes:
            async for change in changes:
                if change.entry is not None:
                    read = partial(read_async, db, change.entry)
                    if (data := await context.retry_while_unavailable(read)) is not None:
                        deliver(data)

    while True:
        with suppress(Compacted):
            await context.retry_while_unavailable(partial(watch, after))
        after = None  # the messages that it has missed are gone
