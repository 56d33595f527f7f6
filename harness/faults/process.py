"""Stands in for a process of the application: its calls run in threads, or in its event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

from harness.faults.clock import clock
from harness.faults.feature import Feature
from harness.faults.model import Call


class Process:
    def __init__(self, feature: Feature, port: int) -> None:
        self.feature, self.port = feature, port
        self.running: dict[Call, Any] = {}
        """The thread or task of each call that has not ended."""
        self._loop = asyncio.new_event_loop() if feature.is_async else None
        if self._loop is not None:
            threading.Thread(target=self._run_loop, name=feature.who, daemon=True).start()

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.get_loop().run_forever()

    def start(self, call: Call, on_end: Callable[[Call, Any], None]) -> None:
        async def run() -> None:
            self.running[call] = _get_task_or_thread()
            try:
                result = await getattr(self.feature, call.name)(*call.args)
            except BaseException as error:
                result = error
            del self.running[call]
            on_end(call, result)

        if self._loop is not None:
            asyncio.run_coroutine_threadsafe(run(), self._loop)
        else:
            steps = run().__await__()
            threading.Thread(target=next, args=(steps, None), name=str(call), daemon=True).start()

    def find_own_call(self) -> Call | None:
        """Return the call that the current thread or task is making."""
        current = _get_task_or_thread()
        return next((call for call, one in self.running.copy().items() if one is current), None)

    def interrupt(self, call: Call) -> None:
        if (runner := self.running.get(call)) is None:
            return
        if self._loop is not None:
            self._loop.call_soon_threadsafe(runner.cancel)
        else:
            clock.interrupt(runner)

    def stop(self) -> None:
        for call in self.running.copy():
            self.interrupt(call)
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._loop.stop)


def _get_task_or_thread() -> object:
    return asyncio.current_task() if asyncio._get_running_loop() else threading.current_thread()
