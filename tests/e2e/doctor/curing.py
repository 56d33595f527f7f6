"""An operator who knows nothing about etcd, and pastes the commands that ``doctor`` prints."""

from __future__ import annotations

import re
from time import monotonic
from typing import Final, NamedTuple

from tests.e2e.doctor.clusters import Cluster, FlagsCluster
from tests.e2e.doctor.examination import diagnose
from tests.e2e.doctor.kinds import Harm
from tests.e2e.doctor.machines import Command, Machine
from tests.harness.wait import wait_for

PATIENCE: Final = 25.0
"""Seconds to wait for a recovery after the last thing that could be done."""
_DO: Final = re.compile(r"^\s+do: (?P<command>.*?)(?:\s+\(on (?P<on>[^()]*)\))?$")
_LOOKS: Final = re.compile(r"(systemctl status|journalctl|du|ss|nft|kvorumutl verify) ")
"""Commands that only show something. Their exit code is a result, not a failure."""
_NOT_YET: Final = re.compile("can only promote a learner member which is in sync|Try again in 5 s")
"""The errors for a member that is still copying data, or has just started. The operator tries
again."""
STARTS: Final = re.compile(r"(^|[;&|] |[(])(\w+=\S+ )*kvorum( |$)")
"""Commands that run a member in the terminal, and so never exit."""


class Step(NamedTuple):
    """A ``do:`` line. ``on`` is empty for any machine, and ``why`` is the finding above it."""

    command: str
    on: str
    why: str


def steps(printed: str, condition: str = "") -> list[Step]:
    """Return the commands for problems that exist now. They include those in sentences such as "If
    ..., run `...`", if ``condition`` matches the first half."""
    found, why = [], ""
    for line in printed.splitlines():
        if do := _DO.match(line):
            found.append(Step(do["command"], do["on"] or "", why))
        else:
            why = f"{why} {line.strip()}" if line.startswith(" ") else line
            if condition and (do := re.search(rf"If [^.`]*{condition}[^.`]*`([^`]+)`", line)):
                found.append(Step(do[1], "", why))
    return [step for step in found if not step.why.startswith(("later", "ok"))]


class Operator:
    """``done`` lists what was done, for the table."""

    def __init__(self, cluster: Cluster, harm: Harm, done: list[str]) -> None:
        self._cluster = cluster
        self._harm = harm
        self._hand = harm.hand
        self._done = done
        self._tried: set[tuple[str, str]] = set()
        self._printed = ""

    def cure(self) -> None:
        """Return once clients find the cluster whole, and ``doctor`` no longer reports the trouble.
        Raises AssertionError if a command fails, or if the advice does not help."""
        end = monotonic() + PATIENCE
        while True:
            if self._act():
                end = monotonic() + PATIENCE
            flaw = self._cluster.flaw()
            if not flaw and not diagnose(self._desk)[0].about(self._harm):
                return
            assert monotonic() < end, f"{flaw or 'still reported'}:\n{self._printed}"

    @property
    def _desk(self) -> Machine:
        """Where the operator is logged in: on a healthy machine, if there is one."""
        return min(self._cluster.machines, key=lambda one: one in self._harm.culprits)

    def _act(self) -> bool:
        """Follow the advice that is new. Return whether there was anything to do."""
        self._printed = self._desk.start("kvorumctl doctor").wait().output
        advice = {one[:2]: one for one in steps(self._printed, self._harm.condition)}
        new = [one for key, one in advice.items() if key not in self._tried and self._can(one)]
        looks = [one for one in new if _LOOKS.match(one.command)]
        for step in looks:
            self._follow(step)
        hand, self._hand = self._hand, None
        if hand is not None:
            hand.do()
            self._done.append(f"by hand: {hand.what}")
            return True
        for step in new:
            if step not in looks:
                self._follow(step)
        return bool(new)

    def _can(self, step: Step) -> bool:
        return self._harm.lost is None or step.on != self._harm.lost.name

    def _follow(self, step: Step) -> None:
        self._tried.add(step[:2])
        named = [one for one in self._cluster.machines if step.on == one.name]
        assert named or step.on in ("", "this machine"), f"there is no such machine: {step}"
        done = self._paste(named[0] if named else self._desk, step.command)
        if replaced := re.search(r"member replace (\S+)", step.command):
            self._replace(replaced[1], done.output)

    def _paste(self, machine: Machine, line: str) -> Command:
        self._done.append(f"{machine}: {re.sub(r'kv1[.][^ ]+', 'TOKEN', line)}")
        command = machine.start(line)
        if STARTS.search(line):
            wait_for(
                lambda: command.code is not None or bool(command.output), f"output of `{line}`"
            )
        else:
            command.wait()
        end = monotonic() + PATIENCE
        while _NOT_YET.search(command.output) and monotonic() < end:
            command = machine.start(line).wait()
        allowed = range(126) if _LOOKS.match(line) else (None, 0)
        assert command.code in allowed, f"`{line}` exited with {command.code}:\n{command.output}"
        return command

    def _replace(self, name: str, printed: str) -> None:
        """If ``member replace`` asks for a new machine, get one, and give the old one back."""
        cluster = self._cluster
        old = [one for one in cluster.machines if one.name == name]
        if join := re.search(r"kvorum up --join .*", printed):
            joined = self._paste(cluster.boot(), join[0])
            wait_for(lambda: joined.code is not None or "is ready" in joined.output, "new member")
            assert joined.code is None, joined.output
        elif add := re.search(r"kvorumctl member add .*", printed):
            assert isinstance(cluster, FlagsCluster), printed
            new = cluster.boot()
            added = self._paste(
                self._desk, add[0].replace("NAME", new.name).replace("HOST", new.address)
            )
            cluster.install(new, {}, variables=re.findall(r"ETCD_\w+=.*", added.output))
            self._paste(new, "systemctl start kvorum")
            (last,) = re.findall(r"kvorumctl member (?:replace|promote) .*", printed)
            (member,) = re.findall(r"Member +(\w+) added", added.output)
            self._paste(self._desk, last.replace(" ID", f" {member}"))
        else:
            return
        for machine in old:
            cluster.scrap(machine)
