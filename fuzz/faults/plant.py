"""How a fault is planted: one at a time, into members and programs that run from source."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

Injector = Callable[[], None]


class Mutation(NamedTuple):
    """One of them. `inject` changes the process in which it is called, and ``seed`` finds the fault
    soon."""

    name: str
    target: str
    seed: int
    description: str
    inject: Injector


MUTATIONS: Final[dict[str, Mutation]] = {}


def register_mutation(name: str, target: str, seed: int = 1) -> Callable[[Injector], Injector]:
    """Register a fault; its docstring says what it is."""

    def register(inject: Injector) -> Injector:
        MUTATIONS[name] = Mutation(
            name, target, seed, " ".join((inject.__doc__ or "").split()), inject
        )
        return inject

    return register


def patch_attribute(owner: Any, name: str, wrap: Callable[[Any], object]) -> None:
    """Put what is made of a part into its place. KeyError if there is no such part any more."""
    setattr(owner, name, wrap(vars(owner)[name]))


def patch_everywhere(owner: Any, name: str, new: Any) -> None:
    """Replace a function, also in the modules that have imported it already."""
    old = vars(owner)[name]
    for module in list(sys.modules.values()):
        if getattr(module, name, None) is old:
            setattr(module, name, new)
