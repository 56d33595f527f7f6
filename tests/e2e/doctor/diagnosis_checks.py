"""Run ``doctor`` on every machine, and compare its diagnosis with the actual state of the
cluster."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Final

from harness.polling import wait_for
from tests.e2e.doctor.availability_oracle import WriteAvailabilityProber
from tests.e2e.doctor.clusters import EmulatedMachineCluster
from tests.e2e.doctor.emulated_machines import EmulatedMachine, TerminalCommand
from tests.e2e.doctor.fault_scenarios import ExpectedFaultDiagnosis

DETECTION_TIMEOUT_SECONDS: Final = 15.0
"""The time allowed for ``doctor`` to identify the faulty member. Some rules first need to collect
statistics."""
_BLAMING_SEVERITIES: Final = ("WARNING", "FAILING")
_SYMPTOM_RULES: Final = ("slow-calls", "disk-reads", "busy", "behind")
"""Rules that report symptoms. They can fire for a healthy member when another member is at
fault."""


@dataclass
class ScenarioResult:
    """The result of one fault scenario, which becomes a row in the report."""

    summary: str = ""
    writes_work: bool = True
    doctor_seconds: float = 0.0
    """Duration of the slowest ``doctor`` run."""
    detection_seconds: float | None = None
    """How long it took until ``doctor`` identified the faulty member, regardless of which machine
    it was run on. None if that never happened."""
    actions: list[str] = field(default_factory=list)
    wrong_summaries: list[str] = field(default_factory=list)
    """Diagnoses that were wrong about whether writes work."""
    misdiagnoses: list[str] = field(default_factory=list)
    """Diagnoses that either missed the faulty member or blamed a healthy one."""
    remediation_error: str = ""
    total_seconds: float = 0.0


class Diagnosis:
    """The parsed output of ``kvorumctl doctor -w json`` on one machine."""

    def __init__(self, machine: EmulatedMachine, command: TerminalCommand) -> None:
        self.machine = machine
        self.doctor_seconds = command.seconds
        try:
            report = json.loads(command.output)
        except ValueError:
            report = {"facts": [{"answer": command.output.strip(), "severity": "UNKNOWN"}]}
        self.summary: str = report["facts"][0]["answer"]
        self.findings: list[dict[str, Any]] = [
            finding for finding in report.get("findings", []) if "ended" not in finding
        ]
        self.writes_work = {"FAILING": False, "UNKNOWN": None}.get(
            report["facts"][0].get("severity"), True
        )
        """Whether ``doctor`` reports that writes work, or None if it does not know."""

    def __str__(self) -> str:
        return "\n  ".join(
            [f"on {self.machine}: {self.summary}", *map(_format_finding, self.findings)]
        )

    def get_matching_findings(self, fault: ExpectedFaultDiagnosis) -> list[str]:
        """Return the findings that describe the fault."""
        return [
            text
            for text in map(_format_finding, self.findings)
            if re.search(fault.finding_pattern, text)
        ]

    def identifies_culprits(
        self, fault: ExpectedFaultDiagnosis, machines: list[EmulatedMachine]
    ) -> bool:
        """Return whether this diagnosis names every faulty member in the expected findings, without
        blaming any other member."""
        text = " ".join(self.get_matching_findings(fault)).replace(
            "This machine", self.machine.name
        )
        all_named = all(
            re.search(rf"\b({machine.name}|{machine.address})\b", text)
            for machine in fault.culprits
        )
        blamed = {
            finding.get("member")
            for finding in self.findings
            if finding.get("severity") in _BLAMING_SEVERITIES
            and finding["rule"] not in _SYMPTOM_RULES
        }
        innocent = {machine.name for machine in machines if machine not in fault.culprits}
        return bool(text) and all_named and not blamed & innocent


def _format_finding(finding: dict[str, Any]) -> str:
    return f"{finding['fault']} {finding.get('figures', '')}".replace("\xa0", " ")


def run_doctor(*machines: EmulatedMachine) -> list[Diagnosis]:
    """Run ``doctor`` on these machines at the same time."""
    started = [(machine, machine.start("kvorumctl doctor -w json")) for machine in machines]
    return [Diagnosis(machine, command.wait()) for machine, command in started]


def check_diagnosis(
    cluster: EmulatedMachineCluster,
    fault: ExpectedFaultDiagnosis,
    oracle: WriteAvailabilityProber,
    result: ScenarioResult,
) -> None:
    """Run ``doctor`` on every machine repeatedly, until all of the diagnoses identify the faulty
    member. Each run must also report correctly whether the cluster accepts writes."""
    started_at = monotonic()
    # Wait for any election to finish. During an election, a diagnosis could be out of date by the
    # time it is printed.
    wait_for(lambda: oracle.can_write(monotonic()) == fault.writes_work, "effect on writes")
    deadline = monotonic() + DETECTION_TIMEOUT_SECONDS
    while True:
        requested_at = monotonic()
        diagnoses = run_doctor(*cluster.machines)
        responded_at = monotonic()
        result.doctor_seconds = max(
            result.doctor_seconds, *(diagnosis.doctor_seconds for diagnosis in diagnoses)
        )
        result.writes_work = oracle.can_write(requested_at)
        for diagnosis in diagnoses:
            writes_work = result.writes_work
            if diagnosis.machine is fault.isolated:
                writes_work = oracle.can_write(requested_at, [diagnosis.machine])
            if (
                diagnosis.writes_work is (not writes_work)
                and str(diagnosis) not in result.wrong_summaries
            ):
                result.wrong_summaries.append(str(diagnosis))
        connected = [
            diagnosis for diagnosis in diagnoses if diagnosis.machine is not fault.isolated
        ]
        result.summary = " / ".join(sorted({diagnosis.summary for diagnosis in connected}))
        result.misdiagnoses = [
            str(diagnosis)
            for diagnosis in connected
            if diagnosis.writes_work is None
            or not diagnosis.identifies_culprits(fault, cluster.machines)
        ]
        if not result.misdiagnoses:
            result.detection_seconds = responded_at - started_at
        if not result.misdiagnoses or result.wrong_summaries or responded_at > deadline:
            return
