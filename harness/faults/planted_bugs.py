"""Puts a bug into running code, to show that the trials would find it."""

from __future__ import annotations

import gc
import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from types import CodeType, FunctionType
from typing import NamedTuple

import pytest


class Bug(NamedTuple):
    """Replaces the text ``old``, which must occur once in the module, within a function."""

    name: str
    module: str
    old: str
    new: str
    found_by: str = ""
    """A pattern for the names of combinations that find it, which saves trying the others."""

    def edit_source(self) -> tuple[str, str]:
        source = inspect.getsource(import_module(self.module))
        assert source.count(self.old) == 1, f"{self.module} must contain {self.old!r} once"
        return source, source.replace(self.old, self.new)

    @contextmanager
    def plant(self) -> Iterator[None]:
        """Replace the function's code, so that it does not matter who has imported it."""
        namespace = vars(import_module(self.module))
        source, edited = self.edit_source()
        line = source[: source.index(self.old) + len(self.old.rstrip())].count("\n") + 1
        old, new = (
            compile(one, namespace["__file__"], "exec", dont_inherit=True)
            for one in (source, edited)
        )
        start = max(
            one.co_firstlineno for one in _list_functions(old) if one.co_firstlineno <= line
        )
        [code] = (one for one in _list_functions(new) if one.co_firstlineno == start)
        gc.unfreeze()  # frozen objects are not listed
        functions = [
            one
            for one in gc.get_referrers(namespace)
            if isinstance(one, FunctionType) and one.__code__.co_qualname == code.co_qualname
            if one.__code__.co_firstlineno == start
        ]
        gc.freeze()
        assert functions, f"{self.name}: {code.co_qualname} is not a function of {self.module}"
        with pytest.MonkeyPatch.context() as patch:
            for function in functions:
                patch.setattr(function, "__code__", code)
            yield


def _list_functions(code: CodeType) -> Iterator[CodeType]:
    """Leave out nested functions, because their code is part of the outer function's."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and "<" not in constant.co_qualname:
            yield constant
            yield from _list_functions(constant)
