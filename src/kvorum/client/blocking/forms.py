"""Tells who uses ``async with`` on a blocking object what to use instead."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, _GeneratorContextManager
from functools import wraps
from typing import TYPE_CHECKING, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class _WrongForm(TypeError, AttributeError):
    """As an AttributeError, it lets ``hasattr`` still tell the two forms apart."""


class Form:
    """The base class of blocking context managers."""

    if not TYPE_CHECKING:  # type checkers must keep reporting the mistake

        @property
        def __aenter__(self):
            raise _WrongForm(
                "this object is blocking, so use `with` instead of `async with`. In async code, use"
                " kvorum.AsyncClient, and the recipes whose names start with Async"
            )


class _Block(_GeneratorContextManager[T], Form):
    pass


def contextmanager(function: Callable[P, Iterator[T]]) -> Callable[P, AbstractContextManager[T]]:
    """Like contextlib's, for the blocking recipes."""

    @wraps(function)
    def start(*args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[T]:
        return _Block(function, args, kwargs)  # type: ignore[arg-type]

    return start
