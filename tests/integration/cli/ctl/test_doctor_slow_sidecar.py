"""A sidecar that does not respond makes ``doctor`` skip checks, but never report an outage."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import start_cluster
from kvorum import embed
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses
from tests.integration.cli.ctl.etcdctl_comparison import run_kvorumctl

pytestmark = [pytest.mark.realtime, pytest.mark.slow]


def run_ctl(*args: str, **variables: str) -> tuple[str, int]:
    result = run_kvorumctl(list(args), b"", variables)
    return result.out.decode(), result.code


def find_sidecar(directory: Path) -> int | None:
    """Return the sidecar of the server that has mapped a file in ``directory``."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if b"kvorum._operations.sidecar" in (process / "cmdline").read_bytes():
                parent = (process / "status").read_text().partition("PPid:")[2].split()[0]
                if f"{directory.resolve()}/" in Path("/proc", parent, "maps").read_text():
                    return int(process.name)
    return None


def list_sidecars(*cluster: MemberProcess) -> list[int]:
    files = (Path(f"/proc/{one.process.pid}/task/{one.process.pid}/children") for one in cluster)
    return [int(child) for file in files for child in file.read_text().split()]


@contextmanager
def pause(pids: list[int]) -> Iterator[None]:
    assert pids
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def check_only_skipped(output: str, code: int) -> None:
    assert output.startswith("ok       Writes work"), output
    assert "Some checks were skipped" in output
    assert "not responding" not in output
    assert code < 2, output


def start_members(members: MemberFactory, count: int) -> list[MemberProcess]:
    cluster = [members(KVORUM_BINARY, name=f"n{number}") for number in range(count)]
    start_cluster(cluster)
    for member in cluster:  # this starts its sidecar
        run_ctl("--endpoints", member.endpoint, "events", "--command-timeout=60s")
    return cluster


@pytest.mark.parametrize("mode", ["local", "join"])
def test_embedded_store(mode: str, tmp_path: Path) -> None:
    if mode == "local":
        db = embed.local(tmp_path / "data")
    else:
        addresses = allocate_addresses(1)
        db = embed.join(addresses, secret=CLUSTER_SECRET, members=1, data_dir=tmp_path / "data")
    with db:
        directory = str(tmp_path / "data")
        top, _ = run_ctl("top", "--once", "--command-timeout=60s", KVORUM_DIR=directory)
        assert top.startswith("1 of 1 members responding"), top
        with pause([wait_for(lambda: find_sidecar(tmp_path), "the sidecar")]):
            check_only_skipped(*run_ctl("doctor", KVORUM_DIR=directory))


@pytest.mark.parametrize("paused", [[0], [1], [0, 1, 2]])
def test_cluster(paused: list[int], members: MemberFactory) -> None:
    cluster = start_members(members, 3)
    with pause(list_sidecars(*(cluster[number] for number in paused))):
        check_only_skipped(*run_ctl("--endpoints", cluster[0].endpoint, "doctor"))


def test_member_that_advertises_an_unreachable_address(members: MemberFactory) -> None:
    member = members(KVORUM_BINARY)
    member.flags += ["--advertise-client-urls", "http://127.0.0.1:1"]
    member.start()
    run_ctl("--endpoints", member.endpoint, "events", "--command-timeout=60s")
    with pause(list_sidecars(member)):
        check_only_skipped(*run_ctl("--endpoints", member.endpoint, "doctor"))


@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_failed_member_is_still_reported(fault: str, members: MemberFactory) -> None:
    first, second, third = start_members(members, 3)
    getattr(third, fault)()
    with pause(list_sidecars(first, second)):
        output, _ = run_ctl("--endpoints", first.endpoint, "doctor")
    assert "n2 is not responding" in output
    assert "n0 is not responding" not in output
    assert "n1 is not responding" not in output


def test_frozen_server_is_not_taken_for_a_slow_sidecar(members: MemberFactory) -> None:
    [member] = start_members(members, 1)
    member.pause()
    output, code = run_ctl("--endpoints", member.endpoint, "doctor")
    assert "is not responding" in output
    assert "skipped" not in output
    assert code == 2


def test_survivor_that_needs_a_login(members: MemberFactory) -> None:
    survivor, other = start_members(members, 2)
    for line in ("user add root:secret", "user grant-role root root", "auth enable"):
        assert run_ctl("--endpoints", survivor.endpoint, *line.split())[1] == 0
    other.kill()
    wait_for(lambda: b"etcd_server_has_leader 0" in survivor.http_get("/metrics")[1], "no leader")
    with pause(list_sidecars(survivor)):
        endpoints = f"{survivor.endpoint},{other.endpoint}"
        output, code = run_ctl("--endpoints", endpoints, "--user=root:secret", "doctor")
    assert f"{other.endpoint} is not responding" in output
    assert "Some checks were skipped" in output, output
    assert f"{survivor.endpoint} is not responding" not in output
    assert code >= 2
