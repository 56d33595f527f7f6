"""The commands that `doctor` suggests are run as printed, and a member moves to another address."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from kvorum.client import Error
from kvorum.client.methods import ALARM
from kvorum.commands.up import decide, moving
from kvorum.commands.up.home import Home, read, write
from kvorum.common.pb import etcdserverpb as pb
from tests.harness.forked import run_tool
from tests.harness.machines import ENVIRONMENT, Machine, Machines
from tests.harness.ports import two_free_ports
from tests.harness.wait import wait_for

Trio = tuple[Machine, Machine, Machine]


@pytest.fixture(scope="module")
def trio(shared_machines: Machines) -> Trio:
    first, second, third = map(shared_machines, ("n1", "n2", "n3"))
    third.up("--join", second.up("--join", first.up()))
    return first, second, third


@pytest.fixture(scope="module")
def pasted() -> Iterator[list[subprocess.Popen[bytes]]]:
    """The shells that run pasted commands."""
    shells: list[subprocess.Popen[bytes]] = []
    yield shells
    for shell in shells:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()


def findings(machine: Machine) -> dict[str, Any]:
    """Return the unresolved findings by rule."""
    environment = ENVIRONMENT | {"KVORUM_DIR": machine.home.folder}
    found = json.loads(run_tool(["kvorumctl", "doctor", "-w", "json"], environment).out)
    return {one["rule"]: one for one in found.get("findings", ()) if not one.get("ended")}


def voters(machine: Machine) -> list[str]:
    with suppress(Error), machine.client() as client:
        return sorted(one.name for one in client.cluster.members() if not one.learner)
    return []


def test_a_member_moves(trio: Trio) -> None:
    first, second, _ = trio
    second.stop()
    port = two_free_ports()
    second.address = f"127.0.0.2:{port}"
    second.start("up", "--data-dir", second.home.folder, "--advertise", second.address)
    second.line_with(f"n2 is ready at https://{second.address}.")
    with first.client() as client:
        [moved] = [one for one in client.cluster.members() if one.name == "n2"]
    assert moved.peer_urls == [f"https://127.0.0.2:{port + 1}"]
    second.ctl("put", "moved", "yes")
    wait_for(lambda: "silent" not in findings(first), "a response from the new address")


def test_corrupt_to_the_end(trio: Trio, pasted: list[subprocess.Popen[bytes]]) -> None:
    """The cure starts on the corrupt member's own machine, and that member created the cluster, so
    its settings do not list the others."""
    first, second, _ = trio
    first.ctl("put", "kept", "yes")
    with first.client() as client:
        [old] = [one.id for one in client.cluster.members() if one.name == "n1"]
        alarm = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=old, alarm=pb.CORRUPT)
        client.cluster._ask(ALARM, alarm)
    assert "the CORRUPT alarm is not for n2" in first.ctl("member", "replace", "n2", code=1)
    said = first.ctl(*findings(first)["corrupt"]["command"].split()[1:])
    second.ctl("put", "works", "again")
    first.line_with("This member was removed")

    step = wait_for(lambda: findings(second).get("silent"), "the next step")
    assert (step["on"], step["command"]) == ("n1", said.splitlines()[-1])
    pasted.append(
        subprocess.Popen(step["command"], shell=True, env=ENVIRONMENT, start_new_session=True)
    )
    wait_for(lambda: voters(first) == ["n1", "n2", "n3"], "the promotion of n1", timeout=60)
    assert first.ctl("get", "--print-value-only", "kept") == "yes\n"
    wait_for(lambda: not {"corrupt", "silent", "even"} & {*findings(second)}, "a healthy cluster")


def test_how_a_member_ran_survives_a_restart_of_the_others(trio: Trio) -> None:
    _, second, third = trio
    stored = Path(second.home.data, "member", "launches")
    folder = third.home.folder.encode()
    wait_for(lambda: stored.exists() and folder in stored.read_bytes(), "the record of n3's start")
    third.stop(signal.SIGKILL)
    second.stop()
    second.begin()
    second.line_with("n2 is ready")
    silent = findings(second)["silent"]
    assert silent["command"].endswith(f"kvorum up --data-dir {third.home.folder}")
    assert silent["on"] == "n3"


def test_how_to_start_the_only_member(machines: Machines) -> None:
    only = machines("n1")
    only.up()
    wait_for(Path(only.home.data, "member", "launches").exists, "the record of the start")
    only.stop(signal.SIGKILL)
    commands = [one.get("command", "") for one in findings(only).values()]
    assert any(one.endswith(f"kvorum up --data-dir {only.home.folder}") for one in commands)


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
def test_where_a_member_moves(
    before: tuple[str, str], flags: tuple[str, str], after: tuple[str, str]
) -> None:
    new = moving.destination(decide.place(*before, "", tls=True), *flags)
    assert (new.listens.netloc, new.advertised.netloc) == after


@pytest.mark.parametrize(("noted", "moves"), [(" default route", True), ("", False), (None, False)])
def test_the_machine_has_a_new_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, noted: str | None, moves: bool
) -> None:
    """Only a member on the default route's network follows it. If the machine never had the
    address, a router translates it."""
    from kvorum.commands.up import main

    home, port = Home(str(tmp_path)), two_free_ports()
    at = decide.place(f"127.0.0.1:{port}", "192.0.2.7", "", tls=False)
    settings = decide.settings(home, "n1", at, disk=1 << 30) | decide.new_cluster("n1", at, "t")
    write(home.config, decide.render(settings) + "# my comment\n")
    os.makedirs(f"{home.data}/member")
    if noted is not None:
        write(home.address, f"192.0.2.7{noted}\n")
    monkeypatch.setattr(main, "default_host", lambda: "127.0.0.3")
    main.prepare(home, main.parser().parse_args([]))
    assert ("192.0.2.7" not in read(home.config)) == moves
    assert (f"n1=http://127.0.0.3:{port + 1}" in read(home.config)) == moves
    assert read(home.config).endswith("# my comment\n")
