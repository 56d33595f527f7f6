"""Tests that are coroutines. Each runs on a loop of its own, of the kind that members run on."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

import uvloop

TEST_TIMEOUT_SECONDS = 300.0
"""Even a machine with much else to do needs no more."""

P = ParamSpec("P")
T = TypeVar("T")

EventLoopFactory = Callable[[], asyncio.AbstractEventLoop]


def run_async(
    coroutine: Coroutine[Any, Any, T], *, loop: EventLoopFactory = uvloop.new_event_loop
) -> T:
    """The result of a coroutine. Raises TimeoutError if it hangs."""
    with asyncio.Runner(loop_factory=loop) as runner:
        return runner.run(asyncio.wait_for(coroutine, TEST_TIMEOUT_SECONDS))


def async_test(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Have pytest call an asynchronous test."""

    @functools.wraps(test)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> None:
        run_async(test(*args, **kwargs))

    return wrapper


async def poll_until(condition: Callable[[], object]) -> None:
    """Wait for a state of which nobody is told, such as a counter's. The test's time bounds it."""
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.002)
