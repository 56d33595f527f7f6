"""Checks the arguments of calls before anything is sent. Errors name the argument."""

from __future__ import annotations

from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType
from typing import Final, SupportsIndex

INT64_MIN: Final = -(2**63)
INT64_MAX: Final = 2**63 - 1
"""The limits of etcd's signed 64-bit numbers: revisions, versions, leases and lifetimes."""
_MAX_DURATION_SECONDS: Final = INT64_MAX / 10**9
"""About 292 years, because etcd counts nanoseconds."""


def check_int(name: str, value: SupportsIndex, minimum: int = 0, maximum: int = INT64_MAX) -> int:
    """Return the value as an integer. Raises TypeError or ValueError if it is not one in this
    range."""
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise TypeError(f"{name} must be a whole number, not {value!r}")
    number = value.__index__()
    if number < minimum:
        raise ValueError(f"{name} must be at least {minimum}, not {value}")
    if number > maximum:
        raise ValueError(f"{name} must be at most {maximum}, not {value}")
    return number


def check_seconds(name: str, value: float, *, positive: bool = False) -> float:
    """Return a duration in seconds, which must be finite, and above 0 if ``positive`` is set. Where
    an argument may be unlimited, the caller passes None instead of calling this."""
    try:
        is_valid = 0 <= value <= _MAX_DURATION_SECONDS and (value + 0.0 > 0 or not positive)
    except TypeError:
        raise TypeError(f"{name} must be a number of seconds, not {value!r}") from None
    if not is_valid:
        lower_bound = "above 0" if positive else "0 or more"
        raise ValueError(
            f"{name} must be {lower_bound} seconds, and less than 292 years, not {value}"
        )
    return value


def check_str(name: str, value: str) -> str:
    """Return the text. The error does not show the value, because it may be a password."""
    if not isinstance(value, str):
        raise TypeError(f"{name} must be text, not {type(value).__name__}")
    return value


def check_nonempty_str(name: str, value: str) -> str:
    """Return the text, which must not be empty."""
    if not check_str(name, value):
        raise ValueError(f"{name} must not be empty")
    return value


def check_callback(name: str, value: object) -> None:
    """Raise TypeError unless the value is None, or a function that runs when it is called."""
    if value is None:
        return
    if not callable(value):
        raise TypeError(f"{name} must be a function, not {value!r}")
    import inspect  # slow to import

    # The general check would cost a job a tenth of its time.
    deferring = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR | inspect.CO_GENERATOR
    if isinstance(value, FunctionType) and not (value.__code__.co_flags & deferring or vars(value)):
        return
    kinds = inspect.iscoroutinefunction, inspect.isasyncgenfunction, inspect.isgeneratorfunction
    if any(is_kind(one) for is_kind in kinds for one in (value, type(value).__call__)):
        raise TypeError(
            f"{name} must be a plain function, because nothing would await or iterate over"
            f" {value!r}. To run async code, call asyncio.create_task in it"
        )


def check_has_run(name: str, result: object) -> None:
    """Raise TypeError if a function has only returned its work, as a lambda around an async
    function does."""
    if isinstance(result, CoroutineType | GeneratorType | AsyncGeneratorType):
        if isinstance(result, CoroutineType):
            result.close()
        raise TypeError(f"{name} returned {result!r} instead of running it")
