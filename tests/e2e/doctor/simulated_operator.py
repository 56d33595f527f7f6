"""A simulated operator who knows nothing about etcd and simply pastes the commands that ``doctor``
prints, or starts a member if told to."""

from __future__ import annotations

import re
from time import monotonic
from typing import Final, NamedTuple

from harness.polling import wait_for
from tests.e2e.doctor.clusters import EmulatedMachineCluster, EtcdFlagsCluster
from tests.e2e.doctor.diagnosis_checks import run_doctor
from tests.e2e.doctor.emulated_machines import EmulatedMachine, TerminalCommand
from tests.e2e.doctor.fault_scenarios import ExpectedFaultDiagnosis

RECOVERY_TIMEOUT_SECONDS: Final = 25.0
"""How long to wait for recovery after the operator's last action."""
_DO_LINE: Final = re.compile(r"^\s+do: (?P<command>.*?)(?:\s+\(on (?P<on>[^()]*)\))?$")
_READ_ONLY_COMMAND: Final = re.compile(r"(systemctl status|journalctl|du|ss|nft|kvorumutl verify) ")
"""Matches commands that only display information. These commands are allowed to exit with a nonzero
code."""
_TRANSIENT_ERROR: Final = re.compile(
    "can only promote a learner member which is in sync|Try again in 5 s"
)
"""Matches errors about a member that is still catching up or has just started. The operator retries
after these."""
_START_ADVICE: Final = re.compile(r"Start |start the member|start it first|A restart|are down")
_START_STEP: Final = "start the member"
FOREGROUND_COMMAND: Final = re.compile(r"(^|[;&|] |[(])(\w+=\S+ )*kvorum( |$)")
"""Matches commands that run a member in the foreground and therefore never exit."""


class RemediationStep(NamedTuple):
    """A ``do:`` line from ``doctor``. ``host`` is empty if the command can run on any machine.
    ``finding`` is the text above the line."""

    command: str
    host: str
    finding: str


def parse_remediation_steps(output: str, condition: str = "") -> list[RemediationStep]:
    """Extract the commands for current problems from the output of ``doctor``.

    Conditional advice ("If ..., run ...") is included if ``condition`` matches its "If" clause.
    """
    steps, finding = [], ""
    for line in output.splitlines():
        if match := _DO_LINE.match(line):
            steps.append(RemediationStep(match["command"], match["on"] or "", finding))
        else:
            finding = f"{finding} {line.strip()}" if line.startswith(" ") else line
            if condition and (match := re.search(rf"If [^.`]*{condition}[^.`]*`([^`]+)`", line)):
                steps.append(RemediationStep(match[1], "", finding))
    return [step for step in steps if not step.finding.startswith(("later", "ok"))]


class SimulatedOperator:
    """Follows the advice of ``doctor``, and records each action in ``actions`` for the report."""

    def __init__(
        self, cluster: EmulatedMachineCluster, fault: ExpectedFaultDiagnosis, actions: list[str]
    ) -> None:
        self._cluster = cluster
        self._fault = fault
        self._manual_fix = fault.manual_fix
        self._actions = actions
        self._tried: set[tuple[str, str]] = set()
        self._doctor_output = ""

    def remediate(self) -> None:
        """Follow the advice until the cluster is healthy and ``doctor`` no longer reports the
        fault.

        Raises AssertionError if a command fails or the advice does not help.
        """
        deadline = monotonic() + RECOVERY_TIMEOUT_SECONDS
        while True:
            if self._follow_new_advice():
                deadline = monotonic() + RECOVERY_TIMEOUT_SECONDS
            problem = self._cluster.find_health_problem()
            if not problem and not run_doctor(self._login_machine)[0].get_matching_findings(
                self._fault
            ):
                return
            assert monotonic() < deadline, f"{problem or 'still reported'}:\n{self._doctor_output}"

    @property
    def _login_machine(self) -> EmulatedMachine:
        """The machine on which the operator is logged in, preferably a healthy one."""
        return min(self._cluster.machines, key=lambda machine: machine in self._fault.culprits)

    def _follow_new_advice(self) -> bool:
        """Follow any advice that has not been tried yet. Return whether there was anything to
        do."""
        self._doctor_output = self._login_machine.start("kvorumctl doctor").wait().output
        advice = {
            step[:2]: step
            for step in parse_remediation_steps(self._doctor_output, self._fault.condition)
        }
        new_steps = [
            step for key, step in advice.items() if key not in self._tried and self._can_run(step)
        ]
        read_only = [step for step in new_steps if _READ_ONLY_COMMAND.match(step.command)]
        for step in read_only:
            self._run_step(step)
        manual_fix, self._manual_fix = self._manual_fix, None
        if manual_fix is not None:
            manual_fix.apply()
            self._actions.append(f"by hand: {manual_fix.description}")
            return True
        for step in new_steps:
            if step not in read_only:
                self._run_step(step)
        return bool(new_steps) or self._start_members()

    def _start_members(self) -> bool:
        """Start or restart the members for which ``doctor`` says so, each at most once."""
        findings = re.sub(r"\n +", " ", self._doctor_output).splitlines()
        named = [
            machine
            for machine in self._cluster.machines
            if (_START_STEP, machine.name) not in self._tried
            and any(
                _START_ADVICE.search(text) and (machine.name in text or machine.address in text)
                for text in findings
            )
        ]
        for machine in named:
            self._tried.add((_START_STEP, machine.name))
            self._actions.append(f"{machine}: {_START_STEP}")
            self._cluster.kill(machine)
            self._cluster.start(machine)
        return bool(named)

    def _can_run(self, step: RemediationStep) -> bool:
        return self._fault.lost is None or step.host != self._fault.lost.name

    def _run_step(self, step: RemediationStep) -> None:
        self._tried.add(step[:2])
        targets = [machine for machine in self._cluster.machines if step.host == machine.name]
        assert targets or step.host in ("", "this machine"), f"there is no such machine: {step}"
        result = self._run_command(targets[0] if targets else self._login_machine, step.command)
        if replaced := re.search(r"member replace (\S+)", step.command):
            self._replace_machine(replaced[1], result.output)

    def _run_command(self, machine: EmulatedMachine, line: str) -> TerminalCommand:
        self._actions.append(f"{machine}: {re.sub(r'kv1[.][^ ]+', 'TOKEN', line)}")
        command = machine.start(line)
        if FOREGROUND_COMMAND.search(line):
            wait_for(
                lambda: command.exit_code is not None or bool(command.output), f"output of `{line}`"
            )
        else:
            command.wait()
        deadline = monotonic() + RECOVERY_TIMEOUT_SECONDS
        while _TRANSIENT_ERROR.search(command.output) and monotonic() < deadline:
            command = machine.start(line).wait()
        allowed = range(126) if _READ_ONLY_COMMAND.match(line) else (None, 0)
        assert command.exit_code in allowed, (
            f"`{line}` exited with {command.exit_code}:\n{command.output}"
        )
        return command

    def _replace_machine(self, name: str, output: str) -> None:
        """If ``member replace`` calls for a new machine, set one up and destroy the old one."""
        cluster = self._cluster
        old = [machine for machine in cluster.machines if machine.name == name]
        if join := re.search(r"kvorum up --join .*", output):
            joined = self._run_command(cluster.add_machine(), join[0])
            wait_for(
                lambda: joined.exit_code is not None or "is ready" in joined.output, "new member"
            )
            assert joined.exit_code is None, joined.output
        elif add := re.search(r"kvorumctl member add .*", output):
            assert isinstance(cluster, EtcdFlagsCluster), output
            new = cluster.add_machine()
            added = self._run_command(
                self._login_machine, add[0].replace("NAME", new.name).replace("HOST", new.address)
            )
            cluster.install_service(new, {}, variables=re.findall(r"ETCD_\w+=.*", added.output))
            self._run_command(new, "systemctl start kvorum")
            (final_command,) = re.findall(r"kvorumctl member (?:replace|promote) .*", output)
            (member_id,) = re.findall(r"Member +(\w+) added", added.output)
            self._run_command(self._login_machine, final_command.replace(" ID", f" {member_id}"))
        else:
            return
        for machine in old:
            cluster.destroy_machine(machine)
