"""Plants faults, and tells how soon each is found."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from fuzz.doors import DOORS
from fuzz.faults import FAULTS, Fault
from fuzz.hunt import Finding, Hunt
from fuzz.world import Means, World, Worlds
from kvorum.testing.processes import Template

WITHIN: Final = 60.0
"""Seconds in which each has to be found."""
MOST: Final = 20_000
REPOSITORY: Final = Path(__file__).parents[1]


class _Found(Exception):
    """Once is enough."""


def hunt_all(names: Sequence[str], seed: int | None, means: Means, folder: Path) -> int:
    """Look for each with the ``seed``, or with its own if that is None. Returns 1 if one gets
    away."""
    away = 0
    for name in names or FAULTS:
        fault = FAULTS[name]
        used = fault.seed if seed is None else seed
        finding, seconds = search(fault, used, means, folder / name)
        how = f"found after {seconds:.0f} s: {finding.wrong.kind}" if finding else "NOT FOUND"
        print(f"{name} (--door {fault.door} --seed {used}): {how}\n    {fault.what}", flush=True)
        away += finding is None or seconds > WITHIN
    return 1 if away else 0


def search(
    fault: Fault, seed: int, means: Means, folder: Path, *, seconds: float = WITHIN
) -> tuple[Finding | None, float]:
    """Return what shows the fault, and the seconds until it was first seen, which excludes its
    confirmation on fresh members. There is nothing if time is over, or after `MOST` requests. What
    members without the fault do as well does not count."""
    door = DOORS[fault.door]
    clean = Worlds(door.world, folder / "clean", means)
    clean.fresh()  # files that take long to prepare are there from now on
    template = _planted(fault)
    planted = Worlds(
        door.world, folder / "planted", means._replace(template=template, fault=fault.name)
    )
    found: list[Finding] = []

    def tell(finding: Finding) -> None:
        if finding.again and not any(_shows(clean.fresh(), finding) for _ in range(2)):
            found.append(finding)
            raise _Found

    began = time.monotonic()
    with suppress(_Found):
        Hunt(door, seed, planted, tell, shrinking=0).go(MOST, began + seconds)
    took = (found[0].seen_at if found else time.monotonic()) - began
    planted.close()
    clean.close()
    template.close()
    return (found[0] if found else None), took


def _planted(fault: Fault) -> Template:
    """It runs from source: what is compiled cannot be changed."""
    before = dict(os.environ)
    paths = (str(REPOSITORY), os.environ.get("PYTHONPATH", ""))
    os.environ.update(PYTHONPATH=os.pathsep.join(filter(None, paths)), KVORUM_PLAIN="1")
    try:
        return Template(("fuzz.planted", fault.name))
    finally:
        os.environ.clear()
        os.environ.update(before)


def _shows(world: World, finding: Finding) -> bool:
    wrongs = [world.put(case) for case in finding.cases]
    return any(wrong is not None and wrong[:2] == finding.wrong[:2] for wrong in wrongs)
