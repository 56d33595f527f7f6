"""Postpones imports that other modules make at their top, but that most commands never need.

For example, the client imports ``random`` for its retries.
This affects the whole process, so only the entry points of the tools may use it.
"""

from __future__ import annotations

import sys
import typing
from _thread import allocate_lock
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Final

_REPLACEMENT_LOCK: Final = allocate_lock()


class _DeferredModule(ModuleType):
    """Stands in for a module until one of its names is used.

    ``importlib.util.LazyLoader`` does not help here: with it, an import statement counts as a use.
    """

    def __getattr__(self, name: str) -> Any:
        with _REPLACEMENT_LOCK:
            if sys.modules.get(self.__name__) is self:
                del sys.modules[self.__name__]
        return getattr(import_module(self.__name__), name)


def defer_modules(*names: str) -> None:
    """Make ``import name`` cost nothing. The module is loaded when one of its names is used.

    Do not defer a package that imports its own modules, if other code imports one of them directly.
    Python would load that module twice."""
    for name in names:
        sys.modules.setdefault(name, _DeferredModule(name))


def defer_package(name: str, *modules: str) -> None:
    """Like `defer_modules`, but importing a module of the package does not load the rest of it.
    That module must not use the names in the package's ``__init__``. The ``modules`` of the
    package are deferred, too, for code that uses ``from package import module``."""
    spec = find_spec(name)
    if spec is not None and spec.submodule_search_locations:
        package = _DeferredModule(name)
        package.__path__ = spec.submodule_search_locations
        vars(package).update({module: _DeferredModule(f"{name}.{module}") for module in modules})
        sys.modules.setdefault(name, package)


def defer_protobuf_helpers() -> None:
    """Leave out the methods that protobuf adds to Google's own messages, such as ``Timestamp``.
    They need ``datetime`` and ``calendar``, and Kvorum's protocols have no such messages."""
    helpers = _DeferredModule("google.protobuf.internal.well_known_types")
    # protobuf looks up each new message class in this table.
    vars(helpers)["WKTBASES"] = {}
    sys.modules.setdefault(helpers.__name__, helpers)


def defer_annotations() -> None:
    """Keep `typing` from compiling the annotation of each field of a NamedTuple. It only passes the
    result to ``eval``, which also accepts the text. Python 3.14 defers this by itself."""
    vars(typing)["compile"] = lambda source, *_: source
