"""The commands that ``doctor`` suggests reach the cluster that it has examined."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvorum import embed
from kvorum.cli.ctl.doctor.command_target import add_target_to_commands
from kvorum.cli.ctl.local_member_defaults import OTHER_MEMBERS_KEY
from kvorum.pb import insightpb as pb
from kvorum.testing import Cluster, Factory
from tests.e2e.ui.user_shell import AWKWARD, UserShell
from tests.harness.polling import wait_for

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


def test_recover_gets_no_endpoints(kvorum_cluster: Cluster, tmp_path: Path) -> None:
    """It works on the survivor's files, and refuses them."""
    shell, (survivor, *others) = UserShell(tmp_path), kvorum_cluster.members
    for member in others:
        member.kill()
    doctor = f"kvorumctl --endpoints {survivor.url} doctor || true"
    advice = wait_for(lambda: re.search("`([^`]*recover)`", shell.run(doctor)), "the last resort")
    assert advice[1] == "kvorumctl recover"


def test_advice_to_start_names_directory() -> None:
    diagnosis = pb.DiagnoseResponse(findings=[pb.Finding(figures="`kvorum up` moves the member.")])
    invocation = Mock(explicit_flags={OTHER_MEMBERS_KEY: []})
    add_target_to_commands(diagnosis, invocation, {"KVORUM_DIR": "/srv/my data"})
    assert "`KVORUM_DIR='/srv/my data' kvorum up`" in diagnosis.findings[0].figures


def test_command_for_another_machine_gets_no_directory():
    text = "Run `kvorumctl doctor`, then `kvorumctl recover` on 10.0.0.2."
    diagnosis = pb.DiagnoseResponse(findings=[pb.Finding(figures=text)])
    invocation = Mock(explicit_flags={OTHER_MEMBERS_KEY: []})
    add_target_to_commands(diagnosis, invocation, {"KVORUM_DIR": "/srv"})
    expected = "Run `KVORUM_DIR=/srv kvorumctl doctor`, then `kvorumctl recover` on 10.0.0.2."
    assert diagnosis.findings[0].figures == expected
