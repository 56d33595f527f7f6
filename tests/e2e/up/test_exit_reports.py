"""Test that when a member exits with an error, the reason is printed to its terminal and made
available to ``doctor`` and the other members. The cluster uses TLS and authentication."""

from __future__ import annotations

import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from harness.member_process import wait_for_exit_code
from harness.polling import wait_for
from harness.simulated_hosts import TIMEOUT_SECONDS, SimulatedHost, SimulatedHostFactory
from kvorum._common.private_files import read_text_or_empty
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.ipc.exit_report import read_exit_report_file
from kvorum.client.errors import Error


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    mount_point = tmp_path / "disk"
    mount_point.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", str(mount_point)]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("no permission to mount a file system")
    yield mount_point
    subprocess.run(["umount", "-l", str(mount_point)], check=False)


def fill_disk(mount_point: Path) -> Path:
    with suppress(OSError), (mount_point / "filler").open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
    return mount_point / "filler"


def read_recorded_peers(machine: SimulatedHost) -> list[str]:
    identity, _ = read_exit_report_file(machine.member_dir.data_dir)
    return identity.peers if identity else []


def wait_for_doctor_output(machine: SimulatedHost, text: str, *, without: str = "\0") -> str:
    def poll_doctor() -> str | None:
        output = machine.run_doctor()
        return output if text in output and without not in output else None

    return wait_for(poll_doctor, f"{text!r} from doctor on {machine.name}", timeout=TIMEOUT_SECONDS)


def test_doctor_reports_full_disk_port_conflict_and_kill(
    machines: SimulatedHostFactory, small_disk: Path
) -> None:
    first, second, third = machines("n1"), machines("n2"), machines("n3")
    first.member_dir = MemberDir(str(small_disk / "kvorum"))
    third.up("--join", second.up("--join", first.up()))
    # The first member had no peers when it started, so wait until it has recorded the two that
    # joined later.
    wait_for(
        lambda: len(read_recorded_peers(first)) == 2,
        "both peers in the file",
        timeout=TIMEOUT_SECONDS,
    )
    filler, written = fill_disk(small_disk), []
    with first.make_client() as client, suppress(Error):
        for number in range(1000):
            client.put(f"k{number}", "x" * 20_000)
            written.append(f"k{number}")
    assert first.process is not None
    assert wait_for_exit_code(first.process, TIMEOUT_SECONDS) == 1
    assert "The member stopped because its disk is full: " in first.output
    for machine in (first, second):
        output = wait_for_doctor_output(machine, "stopped because its disk is full")
        assert f"Free space on the disk that holds {first.member_dir.data_dir}" in output
    assert "received MsgTimeoutNow" in read_text_or_empty(
        second.member_dir.log_file
    ) + read_text_or_empty(third.member_dir.log_file)
    with second.make_client() as client:
        assert all(client.get(key) is not None for key in written)

    filler.unlink()
    host, port = first.address.split(":")
    with socket.create_server((host, int(port) + 1)):
        assert "already in use" in first.expect_up_failure()
    for machine in (first, third):
        output = wait_for_doctor_output(machine, "stopped because another program uses its port")
        assert f"sport = :{int(port) + 1}" in output

    first.spawn_kvorum_up()
    first.wait_for_line("is ready")
    # A second process with the same directory fails to start. It must not write an exit report,
    # because the original member is still running.
    duplicate = machines("twin")
    duplicate.member_dir, duplicate.address = first.member_dir, first.address
    assert "already in use" in duplicate.expect_up_failure()
    first.stop(signal.SIGKILL)
    for machine in (first, second, third):
        # Polling is necessary, because each member caches its diagnosis for one second.
        wait_for_doctor_output(machine, "not responding", without="stopped because")
