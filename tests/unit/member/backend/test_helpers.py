"""Who is given up on, and who only takes long."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest

from kvorum.common import helpers
from kvorum.common.helpers import Helper, HelperHangs, run

LONG = ("timeit", "-n", "1", "-r", "1")


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(helpers, "LOOK", 0.01)


def test_a_process_that_works_may_take_long() -> None:
    done = run(*LONG, "sum(range(10_000_000))", patience=0.02)
    assert done.code == 0
    assert b"loop" in done.output


def test_a_process_that_waits_for_nothing_is_killed() -> None:
    with pytest.raises(HelperHangs, match="timeit has made no progress"):
        run(*LONG, "import time; time.sleep(1000)", patience=1.0)


def test_a_failure_gives_its_reason() -> None:
    done = run(*LONG, "raise ValueError('because')")
    assert done.code == 1
    assert done.reason == "ValueError: because"


def test_a_member_that_stops_waits_for_nobody() -> None:
    assert run(*LONG, "import time; time.sleep(1000)", stopping=lambda: True).code < 0


def test_a_helper_that_takes_nothing_more_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is sent to it is longer than the pipe."""
    monkeypatch.setattr(helpers, "PATIENCE", 0.5)
    helper = Helper(*LONG, "import time; time.sleep(1000)")
    with pytest.raises(HelperHangs):
        helper.write(bytes(1 << 20))
    helper.close()


def test_a_helper_that_has_ended_has_no_more_to_say() -> None:
    helper = Helper(*LONG, "1")
    assert b"loop" in helper.output.read()
    helper.close()
    helper.close()


def test_time_in_which_nobody_ran_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """Looks count, and not the clock, which goes on while both processes are stopped."""
    looks: list[Any] = []

    def done(pid: int) -> object:
        looks.append(pid)
        return len(looks) < 5 and len(looks)

    monkeypatch.setattr(helpers, "_work_done", done)
    helper = Helper(*LONG, "import time; time.sleep(1000)")
    helper._watch._patience = 10 * helpers.LOOK
    os.kill(helper.pid, signal.SIGSTOP)
    with pytest.raises(HelperHangs):
        helper.output.read()
    assert len(looks) == 15
    helper.close()
