"""Runs each async test on a fresh event loop. It uses uvloop, as real members do."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

import uvloop

TEST_TIMEOUT_SECONDS = 300.0
"""The time limit for one test. It is long enough even for a heavily loaded machine."""

P = ParamSpec("P")
T = TypeVar("T")

EventLoopFactory = Callable[[], asyncio.AbstractEventLoop]


def run_async(
    coroutine: Coroutine[Any, Any, T], *, loop: EventLoopFactory = uvloop.new_event_loop
) -> T:
    """Run a coroutine and return its result. Raises TimeoutError if it hangs."""
    with asyncio.Runner(loop_factory=loop) as runner:
        return runner.run(asyncio.wait_for(coroutine, TEST_TIMEOUT_SECONDS))


def async_test(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Wrap an async test so that pytest can call it."""

    @functools.wraps(test)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> None:
        run_async(test(*args, **kwargs))

    return wrapper


async def poll_until(condition: Callable[[], object]) -> None:
    """Poll until ``condition`` returns true. There is no timeout other than the one for the whole
    test."""
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.002)
