"""Asks ``doctor`` on every machine, and compares what it says with what is true."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Final

from tests.e2e.doctor.clusters import Cluster
from tests.e2e.doctor.kinds import Harm
from tests.e2e.doctor.machines import Command, Machine
from tests.e2e.doctor.witness import Witness
from tests.harness.wait import wait_for

PATIENCE: Final = 15.0
"""Seconds within which the culprit must be named. Some rules need statistics."""
_BLAME: Final = ("WARNING", "FAILING")
_SYMPTOMS: Final = ("slow-calls", "busy", "behind")
"""Rules that are true of innocent members, too, while they suffer from another's trouble."""
_OF_ALL: Final = ("full", "nearly-full")
"""Rules about the whole cluster, whose member is only a cell to highlight."""


@dataclass
class Record:
    """One row of the table."""

    verdict: str = ""
    truth: bool = True
    seconds: float = 0.0
    """The longest that ``doctor`` took."""
    named_after: float | None = None
    """Seconds until ``doctor`` named the culprit on all machines. None if it never did."""
    cure: list[str] = field(default_factory=list)
    false: list[str] = field(default_factory=list)
    """Verdicts that were not true."""
    missed: list[str] = field(default_factory=list)
    """Diagnoses that did not name the culprit, or blamed another member."""
    uncured: str = ""
    total: float = 0.0


class Diagnosis:
    """What ``kvorumctl doctor -w json`` has printed on a machine."""

    def __init__(self, machine: Machine, done: Command) -> None:
        self.machine = machine
        self.seconds = done.seconds
        try:
            told = json.loads(done.output)
        except ValueError:
            told = {"facts": [{"answer": done.output.strip(), "severity": "UNKNOWN"}]}
        self.verdict: str = told["facts"][0]["answer"]
        self.findings: list[dict[str, Any]] = [
            one for one in told.get("findings", []) if "ended" not in one
        ]
        self.works = {"FAILING": False, "UNKNOWN": None}.get(told["facts"][0].get("severity"), True)
        """Whether it says that writes work. None if it does not claim to know."""

    def __str__(self) -> str:
        return "\n  ".join([f"on {self.machine}: {self.verdict}", *map(_text, self.findings)])

    def about(self, harm: Harm) -> list[str]:
        """Return the findings that describe a harm."""
        return [text for text in map(_text, self.findings) if re.search(harm.says, text)]

    def names(self, harm: Harm, machines: list[Machine]) -> bool:
        """Whether it names all culprits, with the right words, and blames no other member."""
        about = " ".join(self.about(harm)).replace("This machine", self.machine.name)
        named = all(re.search(rf"\b({one.name}|{one.address})\b", about) for one in harm.culprits)
        blamed = {
            one.get("member")
            for one in self.findings
            if one.get("severity") in _BLAME and one["rule"] not in (*_SYMPTOMS, *_OF_ALL)
        }
        innocent = {one.name for one in machines if one not in harm.culprits}
        return bool(about) and named and not blamed & innocent


def _text(finding: dict[str, Any]) -> str:
    return f"{finding['fault']} {finding.get('figures', '')}".replace("\xa0", " ")


def diagnose(*machines: Machine) -> list[Diagnosis]:
    """Run ``doctor`` on these machines at the same time."""
    started = [(one, one.start("kvorumctl doctor -w json")) for one in machines]
    return [Diagnosis(machine, command.wait()) for machine, command in started]


def examine(cluster: Cluster, harm: Harm, witness: Witness, record: Record) -> None:
    """Ask until all machines name the culprit. Every verdict on the way has to be true."""
    began = monotonic()
    # During an election, either verdict would be out of date by the time it is printed.
    wait_for(lambda: witness.writes_work(monotonic()) == harm.writes, "effect on writes")
    end = monotonic() + PATIENCE
    while True:
        asked = monotonic()
        found = diagnose(*cluster.machines)
        answered = monotonic()
        record.seconds = max(record.seconds, *(one.seconds for one in found))
        record.truth = witness.writes_work(asked)
        for one in found:
            truth = record.truth
            if one.machine is harm.isolated:
                truth = witness.writes_work(asked, [one.machine])
            if one.works is (not truth) and str(one) not in record.false:
                record.false.append(str(one))
        informed = [one for one in found if one.machine is not harm.isolated]
        record.verdict = " / ".join(sorted({one.verdict for one in informed}))
        record.missed = [
            str(one)
            for one in informed
            if one.works is None or not one.names(harm, cluster.machines)
        ]
        if not record.missed:
            record.named_after = answered - began
        if not record.missed or record.false or answered > end:
            return
