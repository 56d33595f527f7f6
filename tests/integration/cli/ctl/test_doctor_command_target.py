"""The commands that ``doctor`` suggests reach the cluster that it has examined."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from unittest.mock import Mock

import pytest

from harness.polling import wait_for
from kvorum import embed
from kvorum._cli.ctl.doctor.command_target import add_target_to_commands
from kvorum._cli.ctl.local_member_defaults import OTHER_MEMBERS_KEY
from kvorum._wire.pb import insightpb as pb
from kvorum.testing import Factory
from tests.e2e.ui.user_shell import AWKWARD, UserShell

pytestmark = [pytest.mark.realtime, pytest.mark.slow]


def wait_for_command(shell: UserShell, doctor: str, word: str) -> str:
    def find() -> re.Match[str] | None:
        return re.search(f"do: (.*{word}.*)", shell.run(f"{doctor} || true"))

    return wait_for(find, f"the advice to {word}")[1]


def test_command_repeats_endpoints(kvorum_factory: Factory, tmp_path: Path) -> None:
    shell = UserShell(tmp_path)
    with kvorum_factory.member(autopilot=True) as member:
        program = f"kvorumctl --endpoints {member.url}"
        shell.run(f"{program} autopilot pause")
        shell.run(wait_for_command(shell, f"{program} doctor", "resume"))


def test_command_repeats_directory(tmp_path: Path) -> None:
    shell = UserShell(tmp_path)
    with embed.local(tmp_path / AWKWARD):
        program = f"KVORUM_DIR={shlex.quote(AWKWARD)} kvorumctl"
        shell.run(f"{program} autopilot pause")
        shell.run(wait_for_command(shell, f"{program} doctor", "resume"))


def test_command_repeats_variable_that_only_doctor_had(
    kvorum_factory: Factory, tmp_path: Path
) -> None:
    shell = UserShell(tmp_path)
    with kvorum_factory.member(autopilot=True) as member:
        program = f"ETCDCTL_ENDPOINTS={member.url} kvorumctl"
        shell.run(f"{program} autopilot pause")
        shell.run(wait_for_command(shell, f"{program} doctor", "resume"))


def test_advice_to_start_names_directory() -> None:
    diagnosis = pb.DiagnoseResponse(findings=[pb.Finding(figures="`kvorum up` moves the member.")])
    invocation = Mock(explicit_flags={OTHER_MEMBERS_KEY: []})
    add_target_to_commands(diagnosis, invocation, {"KVORUM_DIR": "/srv/my data"})
    assert "`KVORUM_DIR='/srv/my data' kvorum up`" in diagnosis.findings[0].figures


MANAGED = pb.MemberReport(name="n2", release="kvorum", managed=True, data_dir="/srv/n2/data")
WITH_FLAGS = pb.MemberReport(name="n2", release="kvorum", client_urls=["http://10.0.0.2:2379"])
SILENT = pb.MemberReport(name="n2", client_urls=["http://10.0.0.2:2379"])


@pytest.mark.parametrize(
    ("member", "command", "start"),
    [
        (MANAGED, "member token", "KVORUM_DIR=/srv/n2"),
        (MANAGED, "recover", "KVORUM_DIR=/srv/n2"),
        (WITH_FLAGS, "move-leader 1", "ETCDCTL_ENDPOINTS=http://10.0.0.2:2379"),
        (WITH_FLAGS, "recover", "KVORUM_DIR=DIRECTORY"),  # it refuses endpoints
        (SILENT, "doctor", "KVORUM_DIR=DIRECTORY"),
    ],
)
@pytest.mark.parametrize("flags", [{OTHER_MEMBERS_KEY: []}, {"endpoints": ["10.0.0.1:2379"]}])
def test_command_for_another_machine_names_that_member(
    member: pb.MemberReport, command: str, start: str, flags: dict[str, object]
) -> None:
    command = f"kvorumctl {command}"
    findings = [
        pb.Finding(command=command, on="n2"),
        pb.Finding(figures=f"Run `{command}` there.", on="n2"),
        pb.Finding(figures=f"Run `{command}` on n2."),
    ]
    members = [pb.MemberReport(name="n1", managed=True), member]
    diagnosis = pb.DiagnoseResponse(findings=findings, members=members)
    add_target_to_commands(diagnosis, Mock(explicit_flags=flags), {"KVORUM_DIR": "/srv/n1"})
    for finding in diagnosis.findings:
        assert f"{start} {command}" in finding.command + finding.figures
