"""Test that the commands suggested by `doctor` work exactly as printed, and that a member's address
can be changed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from harness.forkserver import run_cli_tool
from harness.free_ports import find_free_port_pair
from harness.polling import wait_for
from harness.simulated_hosts import BASE_ENV, SimulatedHost, SimulatedHostFactory
from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._hosting.provisioning import change_address, default_settings
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Error
from kvorum.client.rpc_methods import ALARM

ThreeMachines = tuple[SimulatedHost, SimulatedHost, SimulatedHost]


@pytest.fixture(scope="module")
def cluster(shared_machines: SimulatedHostFactory) -> ThreeMachines:
    first, second, third = map(shared_machines, ("n1", "n2", "n3"))
    third.up("--join", second.up("--join", first.up()))
    return first, second, third


@pytest.fixture(scope="module")
def background_shells() -> Iterator[list[subprocess.Popen[bytes]]]:
    """Shells that run the suggested commands. They are killed at teardown."""
    shells: list[subprocess.Popen[bytes]] = []
    yield shells
    for shell in shells:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()


def get_doctor_findings(machine: SimulatedHost) -> dict[str, Any]:
    """Return the unresolved findings of `doctor`, keyed by rule name."""
    environment = BASE_ENV | {"KVORUM_DIR": machine.member_dir.path}
    report = json.loads(run_cli_tool(["kvorumctl", "doctor", "-w", "json"], environment).stdout)
    return {
        finding["rule"]: finding
        for finding in report.get("findings", ())
        if not finding.get("ended")
    }


def list_voter_names(machine: SimulatedHost) -> list[str]:
    with suppress(Error), machine.make_client() as client:
        return sorted(member.name for member in client.cluster.members() if not member.learner)
    return []


def test_member_moves_to_new_address(cluster: ThreeMachines) -> None:
    first, second, _ = cluster
    second.stop()
    port = find_free_port_pair()
    second.address = f"127.0.0.2:{port}"
    second.spawn_kvorum("up", "--data-dir", second.member_dir.path, "--advertise", second.address)
    second.wait_for_line(f"n2 is ready at https://{second.address}.")
    with first.make_client() as client:
        [moved] = [member for member in client.cluster.members() if member.name == "n2"]
    assert moved.peer_urls == [f"https://127.0.0.2:{port + 1}"]
    second.run_ctl("put", "moved", "yes")
    wait_for(lambda: "silent" not in get_doctor_findings(first), "a response from the new address")


def test_doctor_advice_replaces_corrupt_member(cluster: ThreeMachines) -> None:
    """The repair is started from the corrupt member's own machine. It must work even though that
    member created the cluster and therefore has no other members listed in its settings."""
    first, second, _ = cluster
    first.run_ctl("put", "kept", "yes")
    with first.make_client() as client:
        [old_id] = [member.id for member in client.cluster.members() if member.name == "n1"]
        alarm = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=old_id, alarm=pb.CORRUPT)
        client.cluster._call(ALARM, alarm)
    assert "the CORRUPT alarm is not for n2" in first.run_ctl("member", "replace", "n2", code=1)
    output = first.run_ctl(
        *get_doctor_findings(first)["corrupt"]["command"].partition("kvorumctl ")[2].split()
    )
    second.run_ctl("put", "works", "again")
    first.wait_for_line("This member was removed")

    Path(first.member_dir.data_dir).rename(f"{first.member_dir.data_dir}.old")
    first.up("--join", re.findall(r"kvorum up --join (\S+)", output)[0])
    wait_for(
        lambda: list_voter_names(first) == ["n1", "n2", "n3"], "the promotion of n1", timeout=60
    )
    assert first.run_ctl("get", "--print-value-only", "kept") == "yes\n"
    wait_for(
        lambda: not {"corrupt", "silent", "even"} & {*get_doctor_findings(second)},
        "a healthy cluster",
    )


def test_doctor_names_the_only_member_if_it_is_down(machines: SimulatedHostFactory) -> None:
    machine = machines("n1")
    machine.up()
    machine.stop(signal.SIGKILL)
    assert get_doctor_findings(machine)["silent"]["fault"] == "n1 is not running."


@pytest.mark.parametrize(
    ("before", "flags", "after"),
    [
        (("0.0.0.0", "10.0.0.1"), ("", "10.0.0.2"), ("0.0.0.0:2379", "10.0.0.2:2379")),
        (("10.0.0.1:4000", ""), ("", "10.0.0.2"), ("10.0.0.2:4000", "10.0.0.2:4000")),
        (("10.0.0.1:4000", ""), ("10.0.0.2", ""), ("10.0.0.2:4000", "10.0.0.2:4000")),
        (("0.0.0.0", "10.0.0.1"), ("0.0.0.0:4000", ""), ("0.0.0.0:4000", "10.0.0.1:4000")),
        (("0.0.0.0", "db.example:1"), ("0.0.0.0", ""), ("0.0.0.0:2379", "db.example:1")),
        (("10.0.0.1", "db.example"), ("10.0.0.2", ""), ("10.0.0.2:2379", "db.example:2379")),
    ],
)
def test_flags_determine_new_addresses(
    before: tuple[str, str], flags: tuple[str, str], after: tuple[str, str]
) -> None:
    new = change_address.choose_new_addresses(
        default_settings.choose_addresses(*before, "", tls=True), *flags
    )
    assert (new.listen_url.netloc, new.advertise_url.netloc) == after


@pytest.mark.parametrize(
    ("recorded_suffix", "should_move"), [(" default route", True), ("", False), (None, False)]
)
def test_member_follows_changed_default_route_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recorded_suffix: str | None, should_move: bool
) -> None:
    """When a machine's address changes, its member switches to the new address only if the old one
    was detected automatically from the default route.

    If the member advertises an address that the machine never had, that address is assumed to
    belong to a NAT gateway and is kept.
    """
    from kvorum._cli.up import flags, member_files

    member_dir, port = MemberDir(str(tmp_path)), find_free_port_pair()
    addresses = default_settings.choose_addresses(f"127.0.0.1:{port}", "192.0.2.7", "", tls=False)
    settings = default_settings.build_member_settings(
        member_dir, "n1", addresses
    ) | default_settings.build_new_cluster_settings("n1", addresses, "t")
    write_private_file(
        member_dir.config_file, default_settings.render_config_file(settings) + "# my comment\n"
    )
    os.makedirs(f"{member_dir.data_dir}/member")
    if recorded_suffix is not None:
        write_private_file(member_dir.address_file, f"192.0.2.7{recorded_suffix}\n")
    monkeypatch.setattr(member_files, "detect_default_host", lambda: "127.0.0.3")
    member_files.prepare_member_dir(member_dir, flags.build_parser().parse_args([]))
    assert ("192.0.2.7" not in read_text_or_empty(member_dir.config_file)) == should_move
    assert (
        f"n1=http://127.0.0.3:{port + 1}" in read_text_or_empty(member_dir.config_file)
    ) == should_move
    assert read_text_or_empty(member_dir.config_file).endswith("# my comment\n")
