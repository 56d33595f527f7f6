"""Whose work is done next. Time is the test's: each step takes a second."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.member.api import shares as module
from kvorum.member.api.shares import Shares
from tests.harness.loops import story


class Errand:
    """So many steps of a client, the last of which may break."""

    def __init__(self, client: str, steps: int, done: list[str], *, breaks: bool = False) -> None:
        self.client = client
        self.left = steps
        self.done = done
        self.breaks = breaks
        self.error: Exception | None = None

    def step(self) -> bool:
        self.done.append(self.client)
        self.left -= 1
        if not self.left and self.breaks:
            raise RuntimeError("broken")
        return self.left > 0

    def fail(self, error: Exception) -> None:
        self.error = error


@pytest.fixture
def done(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Whose steps were taken."""
    done: list[str] = []
    monkeypatch.setattr(module, "perf_counter", lambda: float(len(done)))
    monkeypatch.setattr(module, "TURN_SECONDS", 3.0)
    return done


@story
async def test_clients_take_turns_and_the_loop_is_left_to_others(done: list[str]) -> None:
    shares = Shares(asyncio.get_running_loop())
    for _ in range(5):
        shares.add("a", Errand("a", 4, done))
    shares.add("b", Errand("b", 2, done))
    turns = [0]
    while turns[-1] < 22:
        await asyncio.sleep(0)
        turns.append(len(done))
    assert turns == [*range(0, 22, 3), 22]
    assert done[:4] == ["a", "b", "a", "b"]


@story
async def test_work_that_breaks_keeps_nobody_from_his_turn(done: list[str]) -> None:
    shares = Shares(asyncio.get_running_loop())
    broken = Errand("a", 1, done, breaks=True)
    shares.add("a", broken)
    shares.add("b", Errand("b", 5, done))
    while len(done) < 6:  # noqa: ASYNC110 - a turn of the loop is what is waited for
        await asyncio.sleep(0)
    assert isinstance(broken.error, RuntimeError)
