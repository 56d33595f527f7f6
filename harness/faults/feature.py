"""How a test describes a feature."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import cached_property
from typing import Any, ClassVar, Final, NamedTuple

from harness.faults.model import Model
from harness.faults.planted_bugs import Bug
from kvorum import AsyncClient, Client, recipes


class Step(NamedTuple):
    who: str
    name: str
    args: tuple[Any, ...]


class _Steps:
    """``me.add(1)`` is the step in which the process ``me`` calls its feature's ``add(1)``."""

    def __init__(self, who: str) -> None:
        self._who = who

    def __getattr__(self, name: str) -> Callable[..., Step]:
        if name.startswith("_"):
            raise AttributeError(name)
        return lambda *args: Step(self._who, name, args)


me: Final = _Steps("me")
"""The only process whose requests meet faults."""
other: Final = _Steps("other")
third: Final = _Steps("third")


class Scenario(NamedTuple):
    """A call of `me`, and what happens around it. Each step has its own thread or task."""

    name: str
    call: Step
    before: Sequence[Step] = ()
    meanwhile: Sequence[Step] = ()
    """What the call waits for. These run a second after its start, or when it ends."""
    rival: Sequence[Step] = ()
    """Conflicting steps of other processes. Some faults run them between two requests of the call.
    Otherwise, they follow it."""
    after: Sequence[Step] = ()
    """A late request arrives after each of these in turn. They should try to give it an effect."""
    behind: Sequence[Step] = ()
    """Steps of `me` that start during the call's first request, in further combinations."""
    frees: bool = False
    """Whether the call releases or deletes something, and must therefore work in a full store."""
    forms: Sequence[str] = ("blocking", "async")


class Feature:
    """One process that uses a feature. A subclass adds an async method for each operation. In the
    blocking form, those run without an event loop, and must never suspend."""

    model: ClassVar[Model]
    scenarios: ClassVar[Sequence[Scenario]]
    finally_: ClassVar[Sequence[Step]] = ()
    """Ends every scenario. These show the state to the model, and remove what users would."""
    forms: ClassVar[Sequence[str]] = ("blocking", "async")
    role: ClassVar[Sequence[str] | None] = ("",)
    """The prefixes that the processes may read and write. With None, they are root."""
    permanent_keys: ClassVar[Sequence[str]] = ()
    """Patterns for `fnmatch` of the only keys that may be left without a lease."""
    lease_seconds: ClassVar[float] = 12
    """How long it takes until a dead process holds nothing any more."""
    keeps_lease: ClassVar[bool] = False
    """Whether a process may renew a lease until it is closed, even if it holds nothing."""
    classes: ClassVar[Sequence[type]] = ()
    """Each public method of these is the `call` of a scenario, or is in `covered` or `exempt`."""
    covered: ClassVar[Mapping[str, str]] = {}
    """The operation that calls a public method, if their names differ."""
    exempt: ClassVar[Mapping[str, str]] = {}
    """Why a public method needs no scenario."""
    bugs: ClassVar[Sequence[Bug]] = ()

    def __init__(self, who: str, form: str, endpoint: str, prefix: str) -> None:
        self.who, self.is_async = who, form == "async"
        self.endpoint, self.prefix = endpoint, prefix
        self.url = f"etcd://{endpoint}/{prefix}"
        """Every client with this address belongs to this process."""

    @cached_property
    def db(self) -> Any:
        return (AsyncClient if self.is_async else Client)(self.url)

    def get_recipe(self, name: str) -> Any:
        return getattr(recipes, f"Async{name}" if self.is_async else name)

    async def open(self) -> None:
        """Prepare the first operation. A client that has never reached a server gives up early."""
        await resolve(self.db.get(f"{self.role[0] if self.role else ''}unused"))

    async def close(self) -> None:
        """Close all clients. This is also called for a killed process, whose requests all fail."""
        if "db" in vars(self):
            await resolve(self.db.close())

    async def sleep(self, seconds: float) -> None:
        """As a scenario's call, this exposes the requests of background threads to the faults."""
        await resolve((asyncio.sleep if self.is_async else time.sleep)(seconds))


async def resolve(result: Any) -> Any:
    """Return the result of a call of either form."""
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def enter(manager: Any) -> AsyncIterator[Any]:
    """Enter a context manager of either form."""
    if asyncio._get_running_loop():
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value
