"""The registry of mutations, and helpers for injecting them. Only one mutation is injected at a
time, and the process must not use compiled modules."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

Injector = Callable[[], None]


class InjectableBug(NamedTuple):
    """A bug that can be injected. `inject` patches the calling process. `seed` is a fuzzer seed
    that is known to find the bug quickly."""

    name: str
    target: str
    seed: int
    description: str
    inject: Injector


MUTATIONS: Final[dict[str, InjectableBug]] = {}


def register_mutation(name: str, target: str, seed: int = 1) -> Callable[[Injector], Injector]:
    """Register the decorated function as a mutation, with its docstring as the description."""

    def register(inject: Injector) -> Injector:
        MUTATIONS[name] = InjectableBug(
            name, target, seed, " ".join((inject.__doc__ or "").split()), inject
        )
        return inject

    return register


def patch_attribute(owner: Any, name: str, wrap: Callable[[Any], object]) -> None:
    """Replace an attribute with ``wrap(original)``. Raise KeyError if the attribute does not
    exist."""
    setattr(owner, name, wrap(vars(owner)[name]))


def patch_everywhere(owner: Any, name: str, new: Any) -> None:
    """Replace a function, including in modules that have already imported it."""
    old = vars(owner)[name]
    for module in list(sys.modules.values()):
        if getattr(module, name, None) is old:
            setattr(module, name, new)
