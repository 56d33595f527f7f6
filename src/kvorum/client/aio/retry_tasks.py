"""Background tasks that continue through outages."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import copy_context
from typing import Any, Final, TypeVar

from kvorum.client.aio.transport import Transport
from kvorum.client.backoff import OutageBackoff
from kvorum.client.errors import OutcomeUnknown, Unavailable
from kvorum.client.plan import Plan
from kvorum.client.session import SUPPRESS_TRACING

log: Final = logging.getLogger("kvorum.client")

T = TypeVar("T")


def start_background_task(coro: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Start a task that outlives whatever the application is doing now. Its calls create no tracing
    spans, which would otherwise become part of the current trace."""
    context = copy_context()
    context.run(SUPPRESS_TRACING.set, True)
    return asyncio.create_task(coro, context=context)


async def cancel_and_wait(tasks: list[asyncio.Task[None]]) -> None:
    """Cancel tasks and wait until they have ended, except for the current task."""
    others = [task for task in tasks if task is not asyncio.current_task()]
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others)


async def run_plan_with_retries(
    transport: Transport,
    make_plan: Callable[[], Plan[T]],
    description: str,
    deadline: float | None = None,
) -> T:
    """Run the plan that ``make_plan`` returns, and retry it until a server responds. Only for plans
    that can safely be run twice."""
    return await retry_while_unavailable(lambda: transport.run(make_plan()), description, deadline)


async def retry_while_unavailable(
    attempt: Callable[[], Awaitable[T]], description: str, deadline: float | None = None
) -> T:
    """Retry until a server responds. Raises Unavailable at the ``deadline`` on the monotonic clock.
    ``description`` names the waiter in the log."""
    backoff = OutageBackoff(description, deadline)
    while True:
        try:
            result = await attempt()
        except (Unavailable, OutcomeUnknown) as error:
            await asyncio.sleep(backoff.next_delay(error))
        else:
            backoff.reset()
            return result
