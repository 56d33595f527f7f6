"""Decides what follows when an application's connection to the member's process ends. No I/O."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

RETRY_SECONDS: Final = 10.0
"""The interval between the starts of a process that keeps failing."""
BACKOFF_SECONDS: Final = (0.1, 1.0, 2.0, 5.0, RETRY_SECONDS)
"""Seconds from one failed start to the next. The last value is repeated."""
HEAD_START_SECONDS: Final = 0.5
"""For the application that is to start a successor. Others may have older installations."""
YIELD_SECONDS: Final = 0.03
MAX_YIELDS: Final = 100
"""How often to wait for a process that another application has started. After that, this one
starts its own, which finds out what is wrong."""


class Ending(Enum):
    LEFT = auto()
    """The application has left, or can never use the member again."""
    YIELDED = auto()
    """Another application is starting the process."""
    RESTARTED = auto()
    """The process has ended for a normal reason, and needs a successor at once."""
    DISMISSED = auto()
    """The process of another application has ended like that, or had just begun to stop."""
    REPLACED = auto()
    """The process has chosen another application to start its successor."""
    FAILED = auto()


class Attempt(NamedTuple):
    """One try to use the member's process."""

    ending: Ending
    seconds: float = 0.0
    """How long it has lasted."""
    was_ready: bool = False
    reason: str = ""
    """Why the instance is not ready now."""


class Counters(NamedTuple):
    failures: int = 0
    """Since the instance was last ready."""
    yields: int = 0
    """In a row."""

    @property
    def may_yield(self) -> bool:
        return self.yields < MAX_YIELDS


class StartAgain(NamedTuple):
    seconds: float
    counters: Counters


class Fail(NamedTuple):
    text: str


class Stop(NamedTuple):
    pass


def decide_next(
    attempt: Attempt, counters: Counters, *, is_awaited: bool
) -> StartAgain | Fail | Stop:
    """Only an application that is still waiting for its first start (``is_awaited``) can receive an
    error. For all others, failures are retried forever."""
    failures = 0 if attempt.was_ready else counters.failures
    match attempt.ending:
        case Ending.LEFT:
            return Stop()
        case Ending.YIELDED:
            return StartAgain(YIELD_SECONDS, Counters(failures, counters.yields + 1))
        case Ending.RESTARTED:
            return StartAgain(0.0, Counters(failures))
        case Ending.DISMISSED:
            return StartAgain(BACKOFF_SECONDS[0], Counters(failures))
        case Ending.REPLACED:
            return StartAgain(HEAD_START_SECONDS, Counters(failures))
        case Ending.FAILED if is_awaited and failures >= len(BACKOFF_SECONDS):
            return Fail(f"the member cannot start: {attempt.reason}")
        case Ending.FAILED:
            delay = BACKOFF_SECONDS[min(failures, len(BACKOFF_SECONDS) - 1)]
            return StartAgain(max(delay - attempt.seconds, 0.0), Counters(failures + 1))
