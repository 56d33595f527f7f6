"""Tests that are coroutines. Each runs on a loop of its own, of the kind that members run on."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

import uvloop

SECONDS = 300.0
"""Even a machine with much else to do needs no more."""

P = ParamSpec("P")
T = TypeVar("T")

Loop = Callable[[], asyncio.AbstractEventLoop]


def run(work: Coroutine[Any, Any, T], *, loop: Loop = uvloop.new_event_loop) -> T:
    """The result of a coroutine. Raises TimeoutError if it hangs."""
    with asyncio.Runner(loop_factory=loop) as runner:
        return runner.run(asyncio.wait_for(work, SECONDS))


def story(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Have pytest call an asynchronous test."""

    @functools.wraps(test)
    def told(*args: P.args, **kwargs: P.kwargs) -> None:
        run(test(*args, **kwargs))

    return told


async def until(true: Callable[[], object]) -> None:
    """Wait for a state of which nobody is told, such as a counter's. The test's time bounds it."""
    while not true():  # noqa: ASYNC110
        await asyncio.sleep(0.002)
