"""Lets one async function test both forms of the client.

With the blocking client, the function never suspends, and runs in a thread without an event loop.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import pkgutil
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import Future
from contextlib import asynccontextmanager
from typing import Any, Self

from kvorum import AsyncClient, Client, _toolkit, client, recipes

# The client imports most modules on first use. pytest rewrites their assertions, and before Python
# 3.11.5, `ast.parse` can fail if several threads do that at once (cpython#106905).
for _package in (client, _toolkit, recipes):
    for _module in pkgutil.walk_packages(_package.__path__, f"{_package.__name__}."):
        if ".aio." in _module.name or ".blocking." in _module.name:
            importlib.import_module(_module.name)


async def resolve(result: Any) -> Any:
    """Return the result of a call of either form."""
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def enter(manager: Any) -> AsyncIterator[Any]:
    """Enter a context manager of either form."""
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


class ClientRunner:
    """A client, and the tasks or threads that use it. The threads are daemons, so that one that
    hangs fails the test instead of blocking its exit."""

    def __init__(self, form: str, *endpoints: Any, **settings: Any) -> None:
        self.is_async = form == "async"
        self.db: Any = (AsyncClient if self.is_async else Client)(*endpoints, **settings)
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.call(self.db.close)
        # Let the tasks that were waiting for the client notice that.
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()

    def start(self, coroutine: Coroutine[Any, Any, Any]) -> Future[Any]:
        """Run a coroutine in a new task or thread."""
        if self.is_async:
            return asyncio.run_coroutine_threadsafe(coroutine, self.loop)
        future: Future[Any] = Future()

        def run() -> None:
            try:
                coroutine.send(None)
            except StopIteration as stop:
                future.set_result(stop.value)
            except BaseException as error:
                future.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        return future

    def submit(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
        """Call a method of either form in a new task or thread."""

        async def call() -> Any:
            return await resolve(method(*args, **kwargs))

        return self.start(call())

    def call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return self.submit(method, *args, **kwargs).result(60)

    async def sleep(self, seconds: float) -> None:
        await resolve((asyncio.sleep if self.is_async else time.sleep)(seconds))

    def get_recipe(self, name: str) -> Any:
        return getattr(recipes, f"Async{name}" if self.is_async else name)
