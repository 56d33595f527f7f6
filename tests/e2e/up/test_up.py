"""Three machines, three commands: a cluster with TLS and users. Then all that can go wrong."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum.client import Client, Denied, Unavailable
from kvorum.commands.up.authority import issue, make_authority
from kvorum.commands.up.home import read
from kvorum.commands.up.tokens import new_token, parse_token
from tests.harness.forked import launcher
from tests.harness.machines import ENVIRONMENT, SECONDS, Machine, Machines
from tests.harness.member import OURS
from tests.harness.wait import wait_for


class Trio:
    """A cluster of three, and a machine that would like to join."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.members = [machines(name) for name in ("n1", "n2", "n3")]
        self.first, self.second, self.third = self.members
        self.tokens = [self.first.up()]
        self.password = re.findall(r"password (\w+)", self.first.said)[0]
        for member in (self.second, self.third):
            self.tokens.append(member.up("--join", self.tokens[-1]))

    def newcomer(self) -> Machine:
        return self.machines("n4")

    def names(self) -> list[str]:
        with self.first.client() as client:
            return sorted(member.name for member in client.cluster.members())


@pytest.fixture(scope="module")
def trio(shared_machines: Machines) -> Trio:
    return Trio(shared_machines)


def test_what_the_terminals_show(trio: Trio) -> None:
    assert "It is the only member. Add two more" in trio.first.said
    said = trio.second.said
    assert said.index("n2 joined as a learner") < said.index("n2 has copied all data")
    assert "2 members vote. Add one more" in said
    assert "so the cluster survives the loss of any 1 of them." in trio.third.said


def test_a_put_through_each_member(trio: Trio) -> None:
    for member in trio.members:
        assert member.ctl("put", f"from/{member.name}", "hello") == "OK\n"
    assert trio.first.ctl("get", "--prefix", "from/", "--keys-only").split() == [
        "from/n1",
        "from/n2",
        "from/n3",
    ]


def test_only_users_are_served_and_only_by_tls(trio: Trio) -> None:
    address, cacert = trio.first.address, trio.first.home.authority
    with (
        Client(f"https://{address}", cacert=cacert) as nobody,
        pytest.raises(Denied, match="user name is empty"),
    ):
        nobody.get("a")
    with Client(f"http://{address}", timeout=1.0) as plain, pytest.raises(Unavailable):
        plain.get("a")
    other = f"https://{trio.second.address}"
    with Client(other, cacert=cacert, user="root", password=trio.password) as root:
        assert root.auth.roles(user="root") == ["root"]


def test_flags_and_variables_count_more_than_the_file(trio: Trio) -> None:
    said = trio.first.ctl("--user", "root:wrong", "get", "a", code=2)
    assert "invalid user ID or password" in said
    # Nothing of the file is told to a server that somebody names.
    assert "Error" in trio.first.ctl(
        "--endpoints", f"http://{trio.second.address}", "--command-timeout=1s", "get", "a", code=1
    )


# --- tokens that let nobody in ------------------------------------------------------------------


def used(trio: Trio) -> tuple[str, str]:
    return trio.tokens[0], "It has probably been used already"


def cut_short(trio: Trio) -> tuple[str, str]:
    return trio.tokens[2][:-1], "The join token is damaged"


def something_else(trio: Trio) -> tuple[str, str]:
    return "K10::server:secret", "This is not a join token"


def made_up(trio: Trio) -> tuple[str, str]:
    known = parse_token(trio.tokens[2])
    return str(
        new_token(known.address, known.authority, "guess")
    ), "does not accept this join token"


def expired(trio: Trio) -> tuple[str, str]:
    known = parse_token(trio.tokens[2])
    return str(known._replace(id=bytes(12))), "This join token has expired."


def for_another_server(trio: Trio) -> tuple[str, str]:
    known = parse_token(trio.tokens[2])
    return str(known._replace(authority=bytes(range(16)))), "does not belong to the cluster"


def for_nobody(trio: Trio) -> tuple[str, str]:
    known = parse_token(trio.tokens[2])
    return str(known._replace(address="127.0.0.1:1")), "Cannot connect to 127.0.0.1:1"


@pytest.mark.parametrize(
    "make", [used, cut_short, something_else, made_up, expired, for_another_server, for_nobody]
)
def test_a_bad_token_changes_nothing(trio: Trio, make: Callable[[Trio], tuple[str, str]]) -> None:
    token, expected = make(trio)
    newcomer = trio.newcomer()
    before = trio.first.ctl("member", "list")
    said = newcomer.fails("--join", token)
    assert expected in said
    assert "Traceback" not in said
    assert trio.first.ctl("member", "list") == before
    assert not Path(newcomer.home.config).exists()


def test_a_false_server_is_told_nothing(trio: Trio, tmp_path: Path) -> None:
    """One that stands in between has TLS, too, but not the authority that the token names."""
    pair = tmp_path / "pair.pem"
    pair.write_text(issue(make_authority(), "n1", ["127.0.0.1"]))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair)
    context.num_tickets = 0  # closing with unread tickets would reset the connection
    newcomer = trio.newcomer()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        newcomer.begin("--join", str(parse_token(trio.tokens[2])._replace(address=address)))
        with context.wrap_socket(listening.accept()[0], server_side=True) as connection:
            assert connection.recv(1 << 16) == b""
    newcomer.line_with("does not belong to the cluster that issued this token")


def test_a_server_without_tls_is_a_false_one(trio: Trio) -> None:
    newcomer = trio.newcomer()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        newcomer.begin("--join", str(parse_token(trio.tokens[2])._replace(address=address)))
        with listening.accept()[0] as connection:
            connection.recv(1 << 16)
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    newcomer.line_with("does not belong to the cluster that issued this token")


# --- machines that cannot join ------------------------------------------------------------------


def test_a_port_that_is_taken(trio: Trio) -> None:
    newcomer = trio.newcomer()
    newcomer.address = trio.first.address
    said = newcomer.fails("--join", trio.tokens[2])
    host, _, port = trio.first.address.rpartition(":")
    assert f"Port {port} on {host} is already in use." in said


def test_a_folder_of_another_cluster(trio: Trio) -> None:
    other = trio.machines("other")
    other.up()
    other.stop()
    said = other.fails("--join", trio.tokens[2])
    assert "contains a member of a different cluster" in said


def test_a_folder_that_up_has_not_made(trio: Trio) -> None:
    newcomer = trio.newcomer()
    Path(newcomer.home.data, "member").mkdir(parents=True)
    assert "was not created by `kvorum up`" in newcomer.fails("--join", trio.tokens[2])


def test_a_name_that_is_taken(trio: Trio) -> None:
    newcomer = trio.machines("n1")
    said = newcomer.fails("--join", trio.first.ctl("member", "token").strip())
    assert "The cluster already has a member named n1." in said
    assert trio.names() == ["n1", "n2", "n3"]


def test_a_name_to_replace_that_nobody_has(trio: Trio) -> None:
    """A slip of the hand does not make the cluster larger. The right command still works."""
    newcomer, token = trio.newcomer(), trio.first.ctl("member", "token").strip()
    for _ in range(2):
        said = newcomer.fails("--join", token, "--replace", "n33")
        assert "Cannot replace n33: the cluster has no member with this name." in said
    assert trio.names() == ["n1", "n2", "n3"]


# --- members that end and come back -------------------------------------------------------------


def test_saying_it_again_starts_the_same_member(trio: Trio) -> None:
    trio.second.ctl("put", "kept", "here")
    trio.second.stop()
    before = read(trio.second.home.config)
    trio.second.begin("--join", trio.tokens[0])  # as it was said the first time
    trio.second.line_with("n2 is ready")
    assert "Flags were ignored" in trio.second.said
    assert read(trio.second.home.config) == before
    trio.second.stop()
    trio.second.begin()
    trio.second.line_with("n2 is ready")
    assert trio.second.ctl("get", "--print-value-only", "kept") == "here\n"


def test_a_machine_whose_data_is_gone(trio: Trio) -> None:
    """It says so, and joins again as a new member when it is told to."""
    with trio.first.client() as client:
        old = next(one.id for one in client.cluster.members() if one.name == "n3")
    trio.third.stop(signal.SIGKILL)
    shutil.rmtree(trio.third.home.data)
    assert "This member's data is missing" in trio.third.fails()
    token = trio.first.ctl("member", "token").strip()
    # Who names the member that was here means the same.
    trio.third.up("--join", token, "--replace", "n3")
    assert "The data of n3 is missing from this machine" in trio.third.said
    with trio.first.client() as client:
        ids = {one.name: one.id for one in client.cluster.members()}
        assert parse_token(token).user not in client.auth.users(), "the token can still be used"
    assert sorted(ids) == ["n1", "n2", "n3"]
    assert ids["n3"] != old


def test_the_first_member_does_not_start_empty(machines: Machines) -> None:
    """It would also have no users, and let anybody in."""
    first = machines("n1")
    first.up()
    first.stop()
    shutil.rmtree(f"{first.home.data}/member")
    assert "This member's data is missing" in first.fails()
    service = subprocess.run([OURS, f"--config-file={first.home.config}"], timeout=30, check=False)
    assert service.returncode == 1


def test_without_tls(machines: Machines) -> None:
    """Users are checked all the same."""
    first, second = machines("n1"), machines("n2")
    second.up("--join", first.up("--no-tls"))
    assert second.ctl("put", "a", "b") == "OK\n"
    assert "https" not in read(second.home.config)
    with Client(second.address) as nobody, pytest.raises(Denied, match="user name is empty"):
        nobody.get("a")


def test_a_member_that_cannot_start_says_why(machines: Machines) -> None:
    """Its log is in a file, which nobody looks at who has just typed a command."""
    first = machines("n1")
    first.up()
    first.stop()
    (log,) = Path(first.home.data, "member", "wal").glob("*.wal")
    log.write_bytes(b"\xff" * 4096)
    said = first.fails()
    assert "The member stopped because one of its files is damaged: " in said
    assert f"Its log is {first.home.log}" in said
    assert f"do: kvorumutl verify {first.home.data}" in first.doctor()


def test_a_member_goes_on_when_nobody_reads_what_it_says(machines: Machines) -> None:
    machine = machines("n1")
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "wb") as terminal:
        command = [str(OURS), "up", *machine.flags]
        machine.process = launcher().start(command, ENVIRONMENT, terminal)
    log = Path(machine.home.log)
    wait_for(lambda: log.exists() and "notified init" in log.read_text(), "it", timeout=SECONDS)
    machine.stop()
    assert machine.process.returncode == -signal.SIGTERM
