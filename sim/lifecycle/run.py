"""Runs one seed."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from typing import NamedTuple

from sim.lifecycle.archive import Archive
from sim.lifecycle.checker import Checker
from sim.lifecycle.deployment import Deployment
from sim.lifecycle.events import Events
from sim.lifecycle.maintenance import Maintenance
from sim.lifecycle.members import Members
from sim.lifecycle.node_io import SimulatedIO
from sim.lifecycle.operator import Operator
from sim.lifecycle.recovery import Recovery
from sim.lifecycle.world import World


class Report(NamedTuple):
    seed: int
    violation: str
    events: list[str]
    exceptions: list[str]
    """The guide's exceptions that have applied."""
    advice: list[str]
    """What the operator had to do."""


def run_seed(seed: int, on_trace: Callable[[str], object] | None = None) -> Report:
    world = World(seed, on_trace)
    archive = Archive(world)
    checker = Checker(world, archive)
    members = Members(world, archive, checker)
    io = SimulatedIO(members, archive, checker)
    deployment = Deployment(world, io, Recovery(io, members, archive, checker))
    operator = Operator(members, deployment, archive, checker)
    events = Events(world, deployment, archive, Maintenance(members, deployment, operator))

    def live() -> None:
        world.trace(str(world.scenario))
        world.scheduler.spawn(None, members.run)
        world.scheduler.spawn(None, deployment.supervise)
        events.run()
        operator.run(events.happened)

    violation = ""
    try:
        world.scheduler.run(live)
    except Exception as error:
        is_check = isinstance(error, AssertionError) and error.args
        violation = str(error) if is_check else traceback.format_exc(limit=-4)
    return Report(seed, violation, events.happened, sorted(checker.exceptions), operator.steps)
