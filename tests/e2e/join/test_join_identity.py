"""An instance of ``embed.join`` is identified by its directory, whatever its address is."""

from __future__ import annotations

import math
import shutil
import signal

import pytest

from harness.named_machines import SERVICE_NAME, Lan
from tests.e2e.join.moves import (
    assign_addresses,
    create_on_lan,
    create_on_loopback,
    wait_for_members,
)
from tests.e2e.up.bad_year import run_advised_recovery
from tests.e2e.up.writer_processes import (
    WriterAppProcess,
    WriterFactory,
    allocate_addresses,
    count_violations,
    kill_all,
    read_ack_times,
    send_signal,
    start_all,
)


def restart_with_stale_dns(writers: list[WriterAppProcess]) -> None:
    """Move all machines, and update DNS only after each instance has reported that it waits."""
    kill_all(writers)
    for writer in writers:
        writer.machine.move(dns_lag=math.inf)
        writer.start()
    for writer in writers:
        writer.wait_for_line(r".*waiting for the cluster.*(web\d|app\.test|:2379)")
    for writer in writers:
        writer.machine.update_dns()


@pytest.mark.parametrize("debian_hosts", [True, False], ids=["debian-hosts", "dns-only"])
def test_listed_names_are_kept_while_dns_is_stale(
    lan: Lan, writer_factory: WriterFactory, debian_hosts: bool
) -> None:
    writers = create_on_lan(writer_factory, lan, debian_hosts=debian_hosts)
    start_all(writers)
    ids = wait_for_members(writers)
    restart_with_stale_dns(writers)
    assert not any(count_violations(writers).values())
    wait_for_members(writers, ids)


def test_instance_is_ready_once_running_members_reach_it(
    lan: Lan, writer_factory: WriterFactory
) -> None:
    writers = moved, _, last = create_on_lan(writer_factory, lan)
    start_all(writers)
    moved.stop()
    moved.machine.move(dns_lag=math.inf)
    moved.start()
    moved.wait_for_line(".*cannot reach this instance")
    last.stop()  # a member that is down must not keep it waiting
    moved.machine.update_dns()
    moved.wait_for_line("ready")


def test_all_addresses_of_one_dns_name_change(lan: Lan, writer_factory: WriterFactory) -> None:
    writers = create_on_lan(writer_factory, lan, instances=SERVICE_NAME)
    start_all(writers)
    ids = wait_for_members(writers, addresses=[f"{one.machine.ip}:2379" for one in writers])
    restart_with_stale_dns(writers)
    assert not any(count_violations(writers).values())
    wait_for_members(writers, ids, [f"{one.machine.ip}:2379" for one in writers])


def test_all_instances_move_and_then_swap_addresses(writer_factory: WriterFactory) -> None:
    writers = create_on_loopback(writer_factory)
    start_all(writers)
    ids = wait_for_members(writers)
    first, second, third = allocate_addresses(3)
    for addresses in (first, second, third), (second, third, first):
        kill_all(writers)
        assign_addresses(writers, addresses)
        start_all(writers)
        wait_for_members(writers, ids)
    assert not any(count_violations(writers).values())


def test_moved_majority_serves_before_last_instance_returns(writer_factory: WriterFactory) -> None:
    """One of the two takes the address of the instance that is away."""
    writers = create_on_loopback(writer_factory, replace_after=600)
    start_all(writers)
    ids = wait_for_members(writers)
    kill_all(writers)
    assign_addresses(writers, [writers[2].address, *allocate_addresses(2)])
    start_all(writers[:2])
    start_all(writers[2:])
    wait_for_members(writers, ids)
    assert not any(count_violations(writers).values())


def test_moved_survivor_is_recovered(writer_factory: WriterFactory) -> None:
    survivor, *lost = writers = create_on_loopback(writer_factory)
    start_all(writers)
    written = set(read_ack_times([survivor]))
    kill_all(writers)
    assign_addresses(writers, allocate_addresses(3))
    for writer in lost:
        writer.delete_data()
    for writer in writers:
        writer.start()
    run_advised_recovery(survivor.member_dir)
    for writer in writers:
        assert written <= writer.fetch_keys()
    wait_for_members(writers)


def test_copy_is_reported_and_does_not_displace_original(writer_factory: WriterFactory) -> None:
    """The copy runs at the address of a standby, which is in every instance's list."""
    *members, copy = writers = create_on_loopback(writer_factory, 4)
    original = members[0]
    start_all(writers)
    ids = wait_for_members(members)
    copy.stop()
    copy.delete_data()
    send_signal(original.pids, signal.SIGSTOP)
    shutil.copytree(
        original.member_dir.path, copy.member_dir.path, ignore=shutil.ignore_patterns("*.sock")
    )
    send_signal(pids := original.pids, signal.SIGCONT)
    acknowledged = read_ack_times([copy])
    copy.start()
    copy.wait_for_text("duplicate")
    kill_all(members[2:])  # every write now needs the original
    assert not any(count_violations(members).values())
    wait_for_members(members, ids)
    assert original.pids == pids
    assert read_ack_times([copy]) == acknowledged
