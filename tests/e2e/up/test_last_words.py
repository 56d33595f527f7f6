"""A member that stops because of an error says why: in its terminal, to doctor, and to the other
members. These members use TLS and authentication."""

from __future__ import annotations

import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from kvorum.client.errors import Error
from kvorum.commands.up.home import Home, read
from kvorum.member.ipc.lastwords import read_file
from tests.harness.machines import SECONDS, Machine, Machines
from tests.harness.member import ended
from tests.harness.wait import wait_for


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    point = tmp_path / "disk"
    point.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", str(point)]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("no permission to mount a file system")
    yield point
    subprocess.run(["umount", "-l", str(point)], check=False)


def fill(disk: Path) -> Path:
    with suppress(OSError), (disk / "filler").open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
    return disk / "filler"


def peers_on_file(machine: Machine) -> list[str]:
    speaker, _ = read_file(machine.home.data)
    return speaker.peers if speaker else []


def until_doctor_says(machine: Machine, text: str, *, without: str = "\0") -> str:
    def said() -> str | None:
        found = machine.doctor()
        return found if text in found and without not in found else None

    return wait_for(said, f"{text!r} from doctor on {machine.name}", timeout=SECONDS)


def test_a_full_disk_then_a_lost_port_then_a_kill(machines: Machines, disk: Path) -> None:
    first, second, third = machines("n1"), machines("n2"), machines("n3")
    first.home = Home(str(disk / "kvorum"))
    third.up("--join", second.up("--join", first.up()))
    # The founder had no peers when it started.
    wait_for(lambda: len(peers_on_file(first)) == 2, "both peers in the file", timeout=SECONDS)
    filler, written = fill(disk), []
    with first.client() as client, suppress(Error):
        for number in range(1000):
            client.put(f"k{number}", "x" * 20_000)
            written.append(f"k{number}")
    assert first.process is not None
    assert ended(first.process, SECONDS) == 1
    assert "The member stopped because its disk is full: " in first.said
    for machine in (first, second):
        said = until_doctor_says(machine, "stopped because its disk is full")
        assert f"Free space on the disk that holds {first.home.data}" in said
    assert "received MsgTimeoutNow" in read(second.home.log) + read(third.home.log)
    with second.client() as client:
        assert all(client.get(key) is not None for key in written)

    filler.unlink()
    host, port = first.address.split(":")
    with socket.create_server((host, int(port) + 1)):
        assert "already in use" in first.fails()
    for machine in (first, third):
        said = until_doctor_says(machine, "stopped because another program uses its port")
        assert f"sport = :{int(port) + 1}" in said

    first.begin()
    first.line_with("is ready")
    # A second process fails, but must not speak for the running member.
    twin = machines("twin")
    twin.home, twin.address = first.home, first.address
    assert "already in use" in twin.fails()
    first.stop(signal.SIGKILL)
    for machine in (first, second, third):
        # A member reuses its last diagnosis for a second.
        until_doctor_says(machine, "not responding", without="stopped because")
