"""Test ``embed.join`` with real processes. The longer tests require ``--long``."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import signal
import socket
import ssl
import string
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from harness.free_ports import find_free_port_range
from harness.polling import wait_for
from harness.wal_corruption import WalSegmentEditor, flip_bit_in_middle_entry
from kvorum import InvalidRequest, Unavailable, embed
from kvorum._hosting.autocluster.node_addresses import (
    NodeAddressList,
    SystemResolver,
    address_from_peer_url,
    parse_address,
)
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_certificate import load_member_config
from kvorum._member.config.disk_and_cert_status import DiskAndCertStatus
from kvorum.recipes import Counter
from tests.e2e.up.writer_processes import (
    CLUSTER_SECRET,
    TIMEOUT_SECONDS,
    WriterAppProcess,
    WriterFactory,
    allocate_addresses,
    count_violations,
    find_child_pids,
    is_running,
    kill_all,
    read_ack_times,
    send_signal,
    start_all,
)


def get_voter_addresses(writer: WriterAppProcess) -> set[str]:
    access = writer.member_dir.load_access()
    assert access is not None
    with access.create_client() as client:
        members = client.with_options(timeout=TIMEOUT_SECONDS).cluster.members()
    return {address_from_peer_url(member.peer_urls[0]) for member in members if not member.learner}


def test_standby_replaces_killed_instance(writer_factory: WriterFactory) -> None:
    addresses = allocate_addresses(4)
    writers = [
        writer_factory(instances=addresses, address=address, replace_after=3)
        for address in addresses
    ]
    start_all(writers)
    victim = next(writer for writer in writers if writer.address in get_voter_addresses(writers[0]))
    others = [writer for writer in writers if writer is not victim]
    assert len(get_voter_addresses(victim)) == 3
    exposed = [
        Path(f"/proc/{victim.pids[1]}/{name}").read_bytes() for name in ("cmdline", "environ")
    ] + [path.read_bytes() for path in Path(victim.member_dir.path).glob("*.*") if path.is_file()]
    assert not any(
        form.encode() in b"".join(exposed)
        for form in (CLUSTER_SECRET, CLUSTER_SECRET.encode().hex())
    )

    victim.stop(signal.SIGKILL)
    expected = {writer.address for writer in others}
    wait_for(
        lambda: get_voter_addresses(others[0]) == expected,
        "a replacement",
        timeout=TIMEOUT_SECONDS,
        interval=0.5,
    )
    assert "promote" in "".join(writer.log for writer in others)
    assert not any(count_violations(writers).values())


def test_only_member_keeps_its_files_while_wal_is_missing(writer_factory: WriterFactory) -> None:
    addresses = allocate_addresses(2)
    writers = [
        writer_factory(instances=addresses, address=address, members=1) for address in addresses
    ]
    start_all(writers)
    [member] = [writer for writer in writers if writer.address in get_voter_addresses(writers[0])]
    kill_all(writers)
    wal_dir, moved_dir = (
        Path(member.member_dir.data_dir, "member/wal"),
        Path(member.member_dir.path).with_name("wal"),
    )
    wal_dir.rename(moved_dir)
    member.start()
    wait_for(
        lambda: "log is missing: if you put it back" in member.output,
        "the error",
        timeout=TIMEOUT_SECONDS,
    )
    kill_all(writers)
    moved_dir.rename(wal_dir)
    start_all([member])
    assert set(read_ack_times(writers)) <= member.fetch_keys()


def test_instance_with_damaged_log_is_replaced_once_a_majority_serves(
    writer_factory: WriterFactory,
) -> None:
    addresses = allocate_addresses(3)
    writers = [writer_factory(instances=addresses, address=address) for address in addresses]
    start_all(writers)
    kill_all(writers)
    victim, second, third = writers
    [segment] = Path(victim.member_dir.data_dir, "member/wal").glob("*.wal")
    flip_bit_in_middle_entry(WalSegmentEditor(segment, random.Random(0)))
    victim.start()
    second.start()
    wait_for(lambda: "log is lost" in victim.output, "the reason", timeout=TIMEOUT_SECONDS)
    assert segment.exists()
    assert not Path(f"{victim.member_dir.data_dir}.removed").exists()
    third.start()
    wait_for(
        lambda: "removed member" in second.log and get_voter_addresses(second) == set(addresses),
        "the promotion",
        timeout=TIMEOUT_SECONDS,
    )
    assert Path(f"{victim.member_dir.data_dir}.removed/member/wal", segment.name).exists()
    assert set(read_ack_times(writers)) <= second.fetch_keys()


def test_instance_rolled_back_before_handover_does_not_form_second_cluster(
    writer_factory: WriterFactory,
) -> None:
    addresses = allocate_addresses(2)
    first = writer_factory(instances=addresses[:1], address=addresses[0], members=1)
    second = writer_factory(instances=addresses, address=addresses[1], members=1)
    start_all([first])
    first.stop()
    backup_dir = shutil.copytree(first.member_dir.path, f"{first.member_dir.path}.older")
    first.settings["instances"] = addresses
    start_all([first, second])
    first.stop()
    assert get_voter_addresses(second) == {second.address}
    first.delete_data()
    os.rename(backup_dir, first.member_dir.path)
    before = read_ack_times([first])
    first.start()
    wait_for(
        lambda: "was rolled back" in first.output, "the rollback error", timeout=TIMEOUT_SECONDS
    )
    assert read_ack_times([first]) == before
    second.wait_for_write()


def test_processes_with_same_data_dir_share_member(writer_factory: WriterFactory) -> None:
    """The member outlives the process that started it, restarts if killed, and stops when the last
    process exits."""
    addresses = allocate_addresses(1)
    first, second, third = (
        writer_factory(instances=addresses, address=addresses[0], members=1) for _ in range(3)
    )
    for writer in second, third:
        writer.settings["data_dir"] = first.settings["data_dir"]
    start_all([first])
    member_pid = first.pids[1]
    start_all([second, third])
    send_signal(first.pids[:1], signal.SIGKILL)
    second.stop()
    third.wait_for_write()
    assert is_running(member_pid)
    assert not third.pids[1:]
    start_all([second])
    send_signal([member_pid], signal.SIGKILL)
    wait_for(lambda: not is_running(member_pid), "the member to exit")
    assert set(read_ack_times([first, second, third])) <= second.fetch_keys() & third.fetch_keys()
    (member_pid,) = wait_for(
        lambda: len(pids := second.pids[1:] + third.pids[1:]) == 1 and pids, "a single member"
    )
    send_signal([second.pids[0], third.pids[0]], signal.SIGTERM)
    wait_for(lambda: not is_running(member_pid), "the member to exit")


def test_canceled_exit_leaves_shared_member_running(tmp_path: Path) -> None:
    addresses = allocate_addresses(1)
    settings: dict[str, Any] = {"data_dir": tmp_path, "members": 1, "secret": CLUSTER_SECRET}

    async def cancel_during_exit() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout, embed.join_async(addresses, **settings):
                send_signal(member_pids, signal.SIGSTOP)  # keep the member from responding in time
                timeout.reschedule(0)

    before = set(find_child_pids(os.getpid()))
    with embed.join(addresses, **settings) as db:
        member_pids = set(find_child_pids(os.getpid())) - before
        asyncio.run(cancel_during_exit())
        send_signal(member_pids, signal.SIGCONT)
        db.with_options(timeout=TIMEOUT_SECONDS).put("key", "")
        assert all(map(is_running, member_pids))


def test_instance_remembers_members_missing_from_its_address_list(
    writer_factory: WriterFactory,
) -> None:
    addresses = allocate_addresses(2)
    first = writer_factory(instances=addresses[:1], address=addresses[0], members=1)
    second = writer_factory(instances=addresses, address=addresses[1], members=1)
    start_all([first])
    start_all([second])
    first.stop()
    start_all([first])
    assert get_voter_addresses(first) == {addresses[1]}


def test_cluster_scales_from_one_member_to_three_and_back(writer_factory: WriterFactory) -> None:
    addresses = allocate_addresses(3)
    first = writer_factory(instances=addresses[:1], address=addresses[0], members=1)
    second, third = (
        writer_factory(instances=addresses, address=address) for address in addresses[1:]
    )
    start_all([first])
    start_all([second])
    assert get_voter_addresses(first) == {addresses[0]}
    assert "members=3, but the cluster keeps 1 until" in second.output
    start_all([third])
    assert get_voter_addresses(first) == set(addresses)
    third.stop()
    second.stop()
    assert get_voter_addresses(first) == {addresses[0]}
    first.stop()
    start_all([first])
    assert not any(count_violations([first, second, third]).values())


def test_idle_connections_do_not_block_joining(writer_factory: WriterFactory) -> None:
    addresses = allocate_addresses(2)
    first, second = (
        writer_factory(instances=addresses[:1], address=address, members=1) for address in addresses
    )
    start_all([first])
    status_address = ("127.0.0.1", int(first.address.rpartition(":")[2]) + 2)
    with ExitStack() as idle:
        for _ in range(200):
            idle.enter_context(socket.create_connection(status_address, TIMEOUT_SECONDS))
        # Idle connections must not hold up new ones. If the server waited one second for each of
        # the idle connections above, this connection would time out.
        context = ssl.create_default_context()
        with (
            socket.create_connection(status_address, timeout=3) as connection,
            pytest.raises(ssl.SSLCertVerificationError),
        ):
            context.wrap_socket(connection, server_hostname="127.0.0.1")
        start_all([second])


def test_weak_secret_and_nonempty_data_dir_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    for secret in ("hunter2", "a" * 20, "password" * 4, "1234567890" * 3, string.ascii_letters):
        with pytest.raises(ValueError, match="at least 20 random characters"):
            embed.join("a, b, c", secret=secret, data_dir=tmp_path)
    with pytest.raises(InvalidRequest, match="data_dir must be empty at the first start"):
        embed.join("a, b, c", secret=CLUSTER_SECRET, data_dir=tmp_path)


def test_dns_name_is_resolved_every_time(monkeypatch: pytest.MonkeyPatch) -> None:
    ips = ["203.0.113.9"]

    def resolve(host: bytes, *_: object, **__: object) -> list[object]:
        return [(0, 0, 0, "", (ip, 0)) for ip in (ips if host == b"app" else [host.decode()])]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    addresses = NodeAddressList(["app:7000"], 3)
    assert addresses.resolve(SystemResolver()) == ("203.0.113.9:7000",)
    ips += ["2001:db8::1", "127.0.0.1"]
    assert addresses.resolve(SystemResolver()) == ("127.0.0.1:7000", "203.0.113.9:7000")
    assert [entry.local_ips for entry in addresses.look_up(SystemResolver())] == [["127.0.0.1"], []]


@pytest.mark.long
def test_single_instance_handles_fork_member_crash_and_asyncio(tmp_path: Path) -> None:
    name = f"localhost:{find_free_port_range(3)}"
    settings: dict[str, Any] = {"data_dir": tmp_path, "members": 1, "secret": CLUSTER_SECRET}
    before = set(find_child_pids(os.getpid()))
    with pytest.raises(Unavailable, match="create=False"):
        embed.join(name, create=False, timeout=8, **settings)
    with embed.join(name, **settings) as db:
        if not (child := os.fork()):
            try:
                db.put("from", "the child")
                db.close()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        (member_pid,) = set(find_child_pids(os.getpid())) - before
        os.kill(member_pid, signal.SIGKILL)
        assert db.with_options(timeout=TIMEOUT_SECONDS).get("from")
    with pytest.raises(InvalidRequest, match="a different secret"):
        embed.join(name, **settings | {"secret": CLUSTER_SECRET * 2})

    async def read_key() -> str:
        async with embed.join_async(name, create=False, **settings) as db:
            return (await db.get("from", default="")).text

    assert asyncio.run(read_key()) == "the child"
    assert set(find_child_pids(os.getpid())) == before


def test_application_never_creates_second_cluster(tmp_path: Path) -> None:
    (address,), directory = allocate_addresses(1), tmp_path / "node"
    settings: dict[str, Any] = {"data_dir": directory, "members": 1, "secret": CLUSTER_SECRET}
    directory.mkdir()
    # Simulate the log file that a running process leaves behind after its directory is deleted.
    (directory / "kvorum.log").touch()
    with embed.join(address, **settings) as db:
        counter = Counter(db, "invoices")
        assert counter.add() == 1
        stats = DiskAndCertStatus(load_member_config(str(directory / "kvorum.yaml")))
        stats._refresh_blocking()
        assert {cert.use for cert in stats.certificates if cert.renews} == {"server", "peer"}
        with pytest.raises(InvalidRequest, match="needs its own data_dir"):
            embed.join(allocate_addresses(1), **settings)
        with pytest.raises(InvalidRequest, match="with a different secret"):
            embed.join(address, **settings | {"secret": CLUSTER_SECRET * 2})
        shutil.copytree(
            directory, tmp_path / "hollow", ignore=shutil.ignore_patterns("data", "*.sock")
        )
        directory.rename(tmp_path / "gone")
        with pytest.raises(InvalidRequest, match="only member is missing"):
            wait_for(lambda: counter.get() != 1, "an error")
    with pytest.raises(InvalidRequest, match="only member is missing"):
        embed.join(address, **settings | {"data_dir": tmp_path / "hollow"})


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"instances": [("127.0.0.1", 1)]}, "instances must contain text"),
        ({"instances": None}, "instances must contain text"),
        ({"instances": " "}, "instances is empty"),
        ({"timeout": "5"}, "timeout must be a number"),
        ({"replace_after": "5"}, "replace_after must be a number"),
        ({"address": 1}, "address must be text"),
        ({"data_dir": ""}, "data_dir must not be empty"),
    ],
)
def test_invalid_arguments_are_rejected(
    tmp_path: Path, overrides: dict[str, Any], message: str
) -> None:
    settings: dict[str, Any] = {
        "instances": "127.0.0.1",
        "data_dir": tmp_path,
        "secret": CLUSTER_SECRET,
    }
    with pytest.raises((TypeError, ValueError), match=message):
        embed.join(**settings | overrides)


def test_port_above_maximum_is_rejected() -> None:
    assert parse_address("127.0.0.1:65533")
    with pytest.raises(SetupError, match="at most 65533"):
        parse_address("127.0.0.1:65534")


@pytest.mark.long
def test_cluster_survives_new_addresses_and_empty_directories(
    writer_factory: WriterFactory, etcd35: Any
) -> None:
    """The deployment starts each new instance before stopping an old one. ``replace_after`` is set
    so high that it never triggers a replacement during the test."""
    addresses = allocate_addresses(7)
    old = [
        writer_factory(instances=addresses[:3], address=address, replace_after=600)
        for address in addresses[:3]
    ]
    new = [
        writer_factory(instances=addresses, address=address, replace_after=600)
        for address in addresses[3:6]
    ]
    start_all(old)
    old[0].stop(signal.SIGKILL)
    old[0].settings |= {"instances": addresses, "address": addresses[6]}
    start_all(old[:1])
    assert get_voter_addresses(old[0]) == {addresses[6], *addresses[1:3]}
    kill_all(old[1:2])
    old[1].delete_data()
    start_all(old[1:2])
    for outgoing, incoming in zip(old, new, strict=True):
        start_all([incoming])
        outgoing.stop()
    assert get_voter_addresses(new[0]) == set(addresses[3:6])
    # Restart an old instance, whose address list includes none of the current members.
    start_all(old[:1])
    assert not any(count_violations(old + new).values())
    variables = Path(new[0].member_dir.access_file).read_text().split()
    command = ["env", *variables, str(etcd35.etcdctl), "put", "a", "b"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "OK\n"
