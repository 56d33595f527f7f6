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
        """Replace the code of functions, so that it does not matter who has imported them."""
        namespace = vars(import_module(self.module))
        old, new = (
            dict(_list_functions(compile(source, namespace["__file__"], "exec")))
            for source in self.edit_source()
        )
        gc.unfreeze()  # frozen objects are not listed
        functions = [one for one in gc.get_referrers(namespace) if isinstance(one, FunctionType)]
        gc.freeze()
        with pytest.MonkeyPatch.context() as patch:
            for function in functions:
                name = function.__code__.co_qualname
                if function.__code__ == old.get(name) and name in new:
                    patch.setattr(function, "__code__", new[name])
            yield


def _list_functions(code: CodeType) -> Iterator[tuple[str, CodeType]]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and "<" not in constant.co_qualname:
            yield constant.co_qualname, constant
            yield from _list_functions(constant)
