"""Speeds up imports, which take most of the CPU time at startup.

BTrees creates 21 families of trees, each also in Python, and registers them with zope.interface.
This took a fifth of the startup time, although Kvorum only needs three types that are written in C.
`preload_btrees` imports only these, and replaces the surrounding packages with empty ones. This is
only done in Kvorum's own processes, where no other code needs the rest.

``python -m kvorum.common.fast_imports MODULE ARGUMENTS`` does this, and then runs the module. The
module cannot do it itself, because Python imports its packages first.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Final

_PACKAGES: Final = ("persistent", "BTrees")

_NODE_SIZES: Final = {"OO": (30, 250), "LO": (60, 500)}
"""By family, the maximum number of entries in a leaf and in an inner node. These are the package's
values, which are set here because the package's own code does not run."""


@contextmanager
def pause_gc_then_freeze() -> Iterator[None]:
    """Disable the garbage collector during imports, and exclude the imported objects from later
    collections, because nearly all of them stay."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def preload_btrees() -> None:
    """Prepare the import of ``BTrees.OOBTree`` and ``BTrees.LOBTree``.

    Does nothing if BTrees is already imported, or if the package differs from what is expected. In
    that case, it is imported in the usual way.
    """
    if not sys.modules.keys().isdisjoint(_PACKAGES):
        return
    try:
        _import_btrees_extensions()
    except (ImportError, AttributeError):
        for name in [name for name in sys.modules if name.partition(".")[0] in _PACKAGES]:
            del sys.modules[name]


def _import_btrees_extensions() -> None:
    for name in _PACKAGES:
        _register_stub_package(name)
    # The C modules import this class, although only ZODB needs it.
    interfaces: Any = ModuleType("BTrees.Interfaces")
    interfaces.BTreesConflictError = ValueError
    sys.modules[interfaces.__name__] = interfaces
    import_module("persistent.cPersistence")
    for family, (leaf, inner) in _NODE_SIZES.items():
        module = import_module(f"BTrees._{family}BTree")
        for tree in (module.BTree, module.TreeSet):
            tree.max_leaf_size, tree.max_internal_size = leaf, inner
        sys.modules[f"BTrees.{family}BTree"] = module


def _register_stub_package(name: str) -> None:
    """Make the modules of a package importable without running the package's own code."""
    spec = find_spec(name)
    if spec is None or spec.submodule_search_locations is None:
        raise ImportError(f"no package {name}")
    package = ModuleType(name)
    package.__path__ = spec.submodule_search_locations
    sys.modules[name] = package


if __name__ == "__main__":
    from runpy import run_module

    preload_btrees()
    run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
