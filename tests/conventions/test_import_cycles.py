"""Checks that import cycles stay small. `make check` runs this too.

Imports in functions and for type checkers count, because a reader has to follow them as well.
"""

from __future__ import annotations

from typing import Final

import grimp

MAX_CYCLE_FILES: Final = 3
"""Enough for an object and two parts that call it back. To break a larger cycle, pass a part only
what it needs, or move the shared state into a lower module."""


def find_cycles(graph: grimp.ImportGraph) -> set[frozenset[str]]:
    """Return the groups of modules that all import each other, directly or indirectly."""
    cycles = set()
    for module in graph.modules:
        others = graph.find_upstream_modules(module) & graph.find_downstream_modules(module)
        if others:
            cycles.add(frozenset({module, *others}))
    return cycles


def test_no_cycle_has_more_than_three_files() -> None:
    cycles = find_cycles(grimp.build_graph("kvorum", cache_dir=None))
    too_large = [", ".join(sorted(cycle)) for cycle in cycles if len(cycle) > MAX_CYCLE_FILES]
    assert not too_large, "These modules import each other:\n" + "\n".join(sorted(too_large))
