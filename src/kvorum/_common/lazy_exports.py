"""Lets a package import each of its public names only when a program uses it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib import import_module


def make_lazy_getattr(package: str, names_by_module: Mapping[str, str]) -> Callable[[str], object]:
    """Return a package's ``__getattr__``, given each submodule's names, separated by spaces."""
    modules = {name: module for module, names in names_by_module.items() for name in names.split()}

    def get_export(name: str) -> object:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        value = getattr(import_module(f"{package}.{modules[name]}"), name)
        setattr(sys.modules[package], name, value)
        return value

    return get_export
