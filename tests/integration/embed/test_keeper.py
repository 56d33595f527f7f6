"""What a program that has called `embed.join` does to a member's process that hangs."""

from __future__ import annotations

import os
import signal

import pytest

from kvorum.embed import joined
from kvorum.embed.orders import JoinOrders, pid_namespace


@pytest.mark.parametrize("is_visible", [True, False])
def test_only_a_process_in_the_same_namespace_is_killed(
    monkeypatch: pytest.MonkeyPatch, is_visible: bool
) -> None:
    """In another container, the same ID belongs to an unrelated process."""
    signals: list[tuple[int, int]] = []
    monkeypatch.setattr(os, "kill", lambda pid, number: signals.append((pid, number)))
    monkeypatch.setattr(joined, "STOP_SECONDS", 0)
    keeper = joined._Keeper(JoinOrders._make([None] * len(JoinOrders._fields)))
    keeper._handle("process", [7, pid_namespace() if is_visible else "pid:[1]"])
    keeper._handle("stopping", None)
    keeper.kill()
    assert signals == [(7, signal.SIGKILL)] * is_visible
