"""Whose password is checked next. How long it takes is the test's to say."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from threading import Event

import pytest

from kvorum.common import errors
from kvorum.member.server.users import passwords as module
from kvorum.member.server.users.passwords import Passwords
from tests.harness.loops import story

CORES = os.cpu_count() or 1


class Hashing:
    """Passwords of clients; a hash is made when ``step`` lets it, and ``made`` tells whose."""

    def __init__(self) -> None:
        self.made: list[str] = []
        self.crowded: list[bool] = []
        self.gates: list[Event] = []
        self.loop = asyncio.get_running_loop()
        self.passwords = Passwords(4, self.loop, crowd=self.crowded.append)

    def ask(self, client: str) -> asyncio.Task[None]:
        return asyncio.ensure_future(self.passwords._run(self._work(client), client))

    def _work(self, client: str) -> Callable[[], None]:
        gate = Event()

        def work() -> None:
            self.loop.call_soon_threadsafe(self.gates.append, gate)
            gate.wait()
            self.made.append(client)

        return work

    async def begun(self, count: int) -> None:
        """Until so many have a thread."""
        while len(self.gates) < count:  # noqa: ASYNC110 - threads tell of it, one by one
            await asyncio.sleep(0)

    def open_all(self) -> None:
        for gate in self.gates:
            gate.set()


@story
async def test_clients_take_turns_with_the_threads() -> None:
    site = Hashing()
    flood = [site.ask("many") for _ in range(50)]
    await site.begun(CORES)
    honest = site.ask("one")
    # One at a time. Otherwise, many could finish while the honest one's thread waits for a core.
    while not honest.done() and len(site.made) <= 3 * CORES:
        begun = len(site.gates)
        site.gates[begun - CORES].set()
        await site.begun(begun + 1)
    assert len(site.made) <= 3 * CORES
    while not all(each.done() for each in flood):
        site.open_all()
        await asyncio.sleep(0)
    assert site.crowded == [True, False]
    site.passwords.close()


@story
async def test_a_client_has_no_more_threads_by_giving_up() -> None:
    site = Hashing()
    for _ in range(5):
        given_up = [site.ask("many") for _ in range(CORES)]
        await site.begun(CORES)
        for each in given_up:
            each.cancel()
        await asyncio.sleep(0)
    assert len(site.gates) == CORES
    site.open_all()
    await asyncio.wait(given_up)
    site.passwords.close()


@story
async def test_only_who_has_too_many_waiting_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_WAITING", 2)
    site = Hashing()
    flood = [site.ask("many") for _ in range(CORES + 3)]
    await site.begun(CORES)
    honest = site.ask("one")
    with pytest.raises(errors.RequestTooManyRequests):
        await flood.pop()
    for number in range(CORES, CORES + 4):
        site.open_all()
        await site.begun(min(number + 1, CORES + 3))
    site.open_all()
    await asyncio.wait([*flood, honest])
    assert sorted(site.made) == ["many"] * (CORES + 2) + ["one"]
    site.passwords.close()
