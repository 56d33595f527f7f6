"""``embed.join`` with real processes. The longer tests require ``--long``.

To compare with PySyncObj, which is not a dependency, install it into a directory and add that to
``PYTHONPATH``. Run with ``-s`` to see the figures.
"""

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
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from kvorum import Refused, Unavailable, embed
from kvorum.commands.copies.addresses import AddressList, address_of, parse
from kvorum.commands.up.certificates import config_of
from kvorum.commands.up.errors import Trouble
from kvorum.common.config.diskfacts import DiskFacts
from kvorum.recipes import Counter
from tests.e2e.up.copies import (
    SECONDS,
    SECRET,
    Writer,
    acknowledged,
    children_of,
    is_running,
    kill_all,
    longest_gap,
    send,
    start_all,
    violations,
)
from tests.harness.need import allow, need
from tests.harness.network import Network, why_not
from tests.harness.ports import free_ports
from tests.harness.seeds import session_seed
from tests.harness.wait import wait_for

MakeWriter = Callable[..., Writer]


@pytest.fixture
def long(pytestconfig: pytest.Config) -> None:
    allow(pytestconfig.getoption("long"), "requires --long")


@pytest.fixture
def network(long: None) -> Iterator[Network]:
    need(not why_not(), why_not())
    made = Network(5)
    yield made
    made.close()


@pytest.fixture
def writer(tmp_path: Path) -> Iterator[MakeWriter]:
    made: list[Writer] = []

    def make(library: str = "kvorum", namespace: str = "", **settings: Any) -> Writer:
        made.append(Writer(tmp_path / str(len(made)), library, namespace, **settings))
        return made[-1]

    yield make
    kill_all(made)


def addresses(count: int) -> list[str]:
    return sorted(f"127.0.0.1:{free_ports(3)}" for _ in range(count))


def voters(one: Writer) -> set[str]:
    access = one.home.access()
    assert access is not None
    with access.client() as client:
        members = client.with_options(timeout=SECONDS).cluster.members()
    return {address_of(member.peer_urls[0]) for member in members if not member.learner}


def test_a_spare_replaces_a_killed_copy(writer: MakeWriter) -> None:
    listed = addresses(4)
    everyone = [writer(copies=listed, address=one, replace_after=3) for one in listed]
    start_all(everyone)
    victim = next(one for one in everyone if one.address in voters(everyone[0]))
    others = [one for one in everyone if one is not victim]
    assert len(voters(victim)) == 3
    shown = [
        Path(f"/proc/{victim.pids[1]}/{name}").read_bytes() for name in ("cmdline", "environ")
    ] + [path.read_bytes() for path in Path(victim.home.folder).glob("*.*") if path.is_file()]
    assert not any(form.encode() in b"".join(shown) for form in (SECRET, SECRET.encode().hex()))

    victim.stop(signal.SIGKILL)
    expected = {one.address for one in others}
    wait_for(lambda: voters(others[0]) == expected, "a replacement", timeout=SECONDS, every=0.5)
    assert "promote" in "".join(one.log for one in others)
    assert not any(violations(everyone).values())


def test_the_only_member_keeps_its_files_while_its_log_is_missing(writer: MakeWriter) -> None:
    listed = addresses(2)
    both = [writer(copies=listed, address=one, members=1) for one in listed]
    start_all(both)
    [member] = [one for one in both if one.address in voters(both[0])]
    kill_all(both)
    log, away = Path(member.home.data, "member/wal"), Path(member.home.folder).with_name("wal")
    log.rename(away)
    member.start()
    wait_for(lambda: "must be running, with its data" in member.output, "a reason", timeout=SECONDS)
    kill_all(both)
    away.rename(log)
    start_all([member])
    assert set(acknowledged(both)) <= member.keys()


def test_a_copy_that_forgot_its_handover_is_no_second_cluster(writer: MakeWriter) -> None:
    listed = addresses(2)
    first = writer(copies=listed[:1], address=listed[0], members=1)
    second = writer(copies=listed, address=listed[1], members=1)
    start_all([first])
    first.stop()
    older = shutil.copytree(first.home.folder, f"{first.home.folder}.older")
    first.settings["copies"] = listed
    start_all([first, second])
    first.stop()
    assert voters(second) == {second.address}
    first.wipe()
    os.rename(older, first.home.folder)
    before = acknowledged([first])
    first.start()
    wait_for(lambda: "was rolled back" in first.output, "a refusal", timeout=SECONDS)
    assert acknowledged([first]) == before
    second.writes()


def test_programs_with_one_directory_share_a_member(writer: MakeWriter) -> None:
    """It outlives the program that started it, returns after a kill, and stops with the last."""
    listed = addresses(1)
    first, second, third = (writer(copies=listed, address=listed[0], members=1) for _ in range(3))
    for one in second, third:
        one.settings["data_dir"] = first.settings["data_dir"]
    start_all([first])
    member = first.pids[1]
    start_all([second, third])
    send(first.pids[:1], signal.SIGKILL)
    second.stop()
    third.writes()
    assert is_running(member)
    assert not third.pids[1:]
    start_all([second])
    send([member], signal.SIGKILL)
    wait_for(lambda: not is_running(member), "the end of the member")
    assert set(acknowledged([first, second, third])) <= second.keys() & third.keys()
    (member,) = wait_for(
        lambda: len(found := second.pids[1:] + third.pids[1:]) == 1 and found, "a single member"
    )
    send([second.pids[0], third.pids[0]], signal.SIGTERM)
    wait_for(lambda: not is_running(member), "the end of the member")


def test_a_cancelled_exit_leaves_a_shared_member_running(tmp_path: Path) -> None:
    listed = addresses(1)
    settings: dict[str, Any] = {"data_dir": tmp_path, "members": 1, "secret": SECRET}

    async def leave_in_a_hurry() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit, embed.join_async(listed, **settings):
                send(member, signal.SIGSTOP)  # so that it cannot respond in time
                limit.reschedule(0)

    before = set(children_of(os.getpid()))
    with embed.join(listed, **settings) as db:
        member = set(children_of(os.getpid())) - before
        asyncio.run(leave_in_a_hurry())
        send(member, signal.SIGCONT)
        db.with_options(timeout=SECONDS).put("key", "")
        assert all(map(is_running, member))


def test_a_copy_remembers_members_that_are_not_in_its_list(writer: MakeWriter) -> None:
    listed = addresses(2)
    first, second = (writer(copies=listed[:1], address=one, members=1) for one in listed)
    start_all([first])
    start_all([second])
    first.stop()
    start_all([first])
    assert voters(first) == {listed[1]}


def test_from_one_member_to_three_and_back(writer: MakeWriter) -> None:
    listed = addresses(3)
    first = writer(copies=listed[:1], address=listed[0], members=1)
    second, third = (writer(copies=listed, address=one) for one in listed[1:])
    start_all([first])
    start_all([second])
    assert voters(first) == {listed[0]}
    assert "members=3, but the cluster keeps 1 until" in second.output
    start_all([third])
    assert voters(first) == set(listed)
    third.stop()
    second.stop()
    assert voters(first) == {listed[0]}
    first.stop()
    start_all([first])
    assert not any(violations([first, second, third]).values())


def test_idle_connections_do_not_keep_a_copy_out(writer: MakeWriter) -> None:
    listed = addresses(2)
    first, second = (writer(copies=listed[:1], address=one, members=1) for one in listed)
    start_all([first])
    greeting = ("127.0.0.1", int(first.address.rpartition(":")[2]) + 2)
    with ExitStack() as idle:
        for _ in range(200):
            idle.enter_context(socket.create_connection(greeting, SECONDS))
        # A server that gave each connection a second would take longer than this to reach ours.
        context = ssl.create_default_context()
        with (
            socket.create_connection(greeting, timeout=3) as connection,
            pytest.raises(ssl.SSLCertVerificationError),
        ):
            context.wrap_socket(connection, server_hostname="127.0.0.1")
        start_all([second])


def test_arguments_that_cannot_work(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    for secret in ("hunter2", "a" * 20, "password" * 4, "1234567890" * 3, string.ascii_letters):
        with pytest.raises(ValueError, match="at least 20 random characters"):
            embed.join("a, b, c", secret=secret, data_dir=tmp_path).__enter__()
    with pytest.raises(Refused, match="data_dir must be empty at the first start"):
        embed.join("a, b, c", secret=SECRET, data_dir=tmp_path).__enter__()


def test_a_dns_name_is_resolved_every_time(monkeypatch: pytest.MonkeyPatch) -> None:
    ips = ["203.0.113.9"]

    def resolve(host: str, *_: object, **__: object) -> list[object]:
        return [(0, 0, 0, "", (ip, 0)) for ip in (ips if host == "app" else [host])]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    listed = AddressList(["app:7000"], 3)
    assert listed.current() == ("203.0.113.9:7000",)
    ips += ["2001:db8::1", "127.0.0.1"]
    assert listed.current() == ("127.0.0.1:7000", "203.0.113.9:7000")
    assert listed.own() == "127.0.0.1:7000"


@pytest.mark.usefixtures("long")
def test_one_copy_with_forks_failures_and_asyncio(tmp_path: Path) -> None:
    name = f"localhost:{free_ports(3)}"
    settings: dict[str, Any] = {"data_dir": tmp_path, "members": 1, "secret": SECRET}
    before = set(children_of(os.getpid()))
    with pytest.raises(Unavailable, match="create=False"):
        embed.join(name, create=False, timeout=8, **settings).__enter__()
    joining = embed.join(name, **settings)
    with joining as db:
        if not (child := os.fork()):
            try:
                db.put("from", "the child")
                joining.__exit__(None, None, None)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        (member,) = set(children_of(os.getpid())) - before
        os.kill(member, signal.SIGKILL)
        assert db.with_options(timeout=SECONDS).get("from")
    with pytest.raises(Refused, match="a different secret"):
        embed.join(name, **settings | {"secret": SECRET * 2}).__enter__()

    async def read() -> str:
        async with embed.join_async(name, create=False, **settings) as db:
            return (await db.get("from", default="")).text

    assert asyncio.run(read()) == "the child"
    assert set(children_of(os.getpid())) == before


def test_a_program_never_creates_a_second_cluster(tmp_path: Path) -> None:
    (address,), folder = addresses(1), tmp_path / "copy"
    settings: dict[str, Any] = {"data_dir": folder, "members": 1, "secret": SECRET}
    folder.mkdir()
    (folder / "kvorum.log").touch()  # left by a process whose directory was deleted
    with embed.join(address, **settings) as db:
        counter = Counter(db, "invoices")
        assert counter.add() == 1
        facts = DiskFacts(config_of(str(folder / "kvorum.yaml")))
        facts._look()
        assert {one.use for one in facts.certificates if one.renews} == {"server", "peer"}
        with pytest.raises(Refused, match="each copy needs its own data_dir"):
            embed.join(addresses(1), **settings).__enter__()
        with pytest.raises(Refused, match="with a different secret"):
            embed.join(address, **settings | {"secret": SECRET * 2}).__enter__()
        shutil.copytree(
            folder, tmp_path / "hollow", ignore=shutil.ignore_patterns("data", "*.sock")
        )
        folder.rename(tmp_path / "gone")
        with pytest.raises(Refused, match="only member is missing"):
            wait_for(lambda: counter.get() != 1, "an error")
    with pytest.raises(Refused, match="only member is missing"):
        embed.join(address, **settings | {"data_dir": tmp_path / "hollow"}).__enter__()


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"copies": [("127.0.0.1", 1)]}, "copies must contain text"),
        ({"copies": None}, "copies must contain text"),
        ({"copies": " "}, "copies is empty"),
        ({"timeout": "5"}, "timeout must be a number"),
        ({"replace_after": "5"}, "replace_after must be a number"),
        ({"address": 1}, "address must be text"),
        ({"data_dir": ""}, "data_dir must not be empty"),
    ],
)
def test_wrong_arguments(tmp_path: Path, wrong: dict[str, Any], message: str) -> None:
    settings: dict[str, Any] = {"copies": "127.0.0.1", "data_dir": tmp_path, "secret": SECRET}
    with pytest.raises((TypeError, ValueError), match=message):
        embed.join(**settings | wrong).__enter__()


def test_a_port_that_is_too_high() -> None:
    assert parse("127.0.0.1:65533")
    with pytest.raises(Trouble, match="at most 65533, because each copy uses 3"):
        parse("127.0.0.1:65534")


@pytest.mark.usefixtures("long")
def test_new_addresses_and_empty_directories(writer: MakeWriter, reference: Any) -> None:
    """A deployment starts each new copy before it stops an old one. Nothing is replaced by time."""
    listed = addresses(7)
    old = [writer(copies=listed[:3], address=one, replace_after=600) for one in listed[:3]]
    new = [writer(copies=listed, address=one, replace_after=600) for one in listed[3:6]]
    start_all(old)
    old[0].stop(signal.SIGKILL)
    old[0].settings |= {"copies": listed, "address": listed[6]}
    start_all(old[:1])
    assert voters(old[0]) == {listed[6], *listed[1:3]}
    kill_all(old[1:2])
    old[1].wipe()
    start_all(old[1:2])
    for leaving, coming in zip(old, new, strict=True):
        start_all([coming])
        leaving.stop()
    assert voters(new[0]) == set(listed[3:6])
    start_all(old[:1])  # it knows none of the present members
    assert not any(violations(old + new).values())
    variables = Path(new[0].home.access_file).read_text().split()
    command = ["env", *variables, str(reference.etcdctl), "put", "a", "b"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "OK\n"


def restart_all(everyone: list[Writer], _: random.Random) -> float:
    kill_all(everyone)
    began = time.monotonic()
    start_all(everyone)
    return longest_gap(everyone, began)


def deploy(everyone: list[Writer], pick: random.Random) -> float:
    began = time.monotonic()
    for one in pick.sample(everyone, len(everyone)):
        one.stop()
        one.start()
        one.next_line("ready")
    return longest_gap(everyone, began)


def kill_two(everyone: list[Writer], pick: random.Random) -> float:
    began, (first, second, *rest) = time.monotonic(), pick.sample(everyone, len(everyone))
    kill_all([first])
    second.stop(signal.SIGKILL)
    for one in rest:
        one.writes()
    start_all([first, second])
    return longest_gap(everyone, began)


def pause_two(everyone: list[Writer], pick: random.Random) -> float:
    began = time.monotonic()
    pids = [pid for one in pick.sample(everyone, 2) for pid in one.pids]
    send(pids, signal.SIGSTOP)
    time.sleep(pick.uniform(5.5, 6.5))  # longer than writes may fail
    send(pids, signal.SIGCONT)
    for one in everyone:
        one.writes()
    return longest_gap(everyone, began)


@pytest.mark.parametrize("library", ["kvorum", "pysyncobj"])
def test_five_copies(
    library: str, network: Network, writer: MakeWriter, pytestconfig: pytest.Config
) -> None:
    allow(find_spec(library) is not None, f"{library} is not installed")
    listed = [f"{place.peer}:2379" for place in network.places]
    everyone = [
        writer(library, place.namespace, copies=listed, address=address, members=5)
        for place, address in zip(network.places, listed, strict=True)
    ]
    seed = session_seed()
    pick = random.Random(seed)
    events = [restart_all] * 10 + [deploy] * 5 + [kill_two] * 5 + [pause_two] * 5
    pick.shuffle(events)
    start_all(everyone)
    gaps: dict[str, list[float]] = {}
    for event in events:
        gaps.setdefault(event.__name__, []).append(round(event(everyone, pick), 1))
    found = violations(everyone)
    print(f"\n{library}: {len(acknowledged(everyone))} writes, {found}")
    for name, seconds in sorted(gaps.items()):
        print(f"  seconds without writes, {name}: {sorted(seconds)}")
    if library == "kvorum":
        assert not any(found.values())
        assert max(map(max, gaps.values())) <= 5
