"""Use ``kvorum up`` to create a three-member cluster with TLS and authentication, and test the ways
in which the command can fail."""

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

from harness.forkserver import get_fork_server
from harness.member_process import KVORUM_BINARY
from harness.polling import wait_for
from harness.simulated_hosts import (
    BASE_ENV,
    TIMEOUT_SECONDS,
    SimulatedHost,
    SimulatedHostFactory,
)
from kvorum._common.exit_codes import EXIT_LOG_LOST
from kvorum._common.private_files import read_text_or_empty
from kvorum._hosting.provisioning.ca import create_ca, issue_member_certificate
from kvorum._hosting.provisioning.join_token import generate_join_token, parse_join_token
from kvorum.client import AccessDenied, Client, Unavailable


class ThreeMemberCluster:
    """A three-member cluster, with its join tokens."""

    def __init__(self, machines: SimulatedHostFactory) -> None:
        self.machines = machines
        self.members = [machines(name) for name in ("n1", "n2", "n3")]
        self.first, self.second, self.third = self.members
        self.tokens = [self.first.up()]
        for member in (self.second, self.third):
            self.tokens.append(member.up("--join", self.tokens[-1]))

    def new_machine(self) -> SimulatedHost:
        return self.machines("n4")

    def member_names(self) -> list[str]:
        with self.first.make_client() as client:
            return sorted(member.name for member in client.cluster.members())


@pytest.fixture(scope="module")
def cluster(shared_machines: SimulatedHostFactory) -> ThreeMemberCluster:
    return ThreeMemberCluster(shared_machines)


def test_output_reports_join_progress_and_fault_tolerance(cluster: ThreeMemberCluster) -> None:
    assert "It is the only member. Add two more" in cluster.first.output
    output = cluster.second.output
    assert output.index("n2 joined as a learner") < output.index("n2 has copied all data")
    assert "2 members vote. Add one more" in output
    assert "so the cluster survives the loss of any 1 of them." in cluster.third.output


def test_put_succeeds_through_each_member(cluster: ThreeMemberCluster) -> None:
    for member in cluster.members:
        assert member.run_ctl("put", f"from/{member.name}", "hello") == "OK\n"
    assert cluster.first.run_ctl("get", "--prefix", "from/", "--keys-only").split() == [
        "from/n1",
        "from/n2",
        "from/n3",
    ]


def test_cluster_requires_authentication_and_tls(cluster: ThreeMemberCluster) -> None:
    address, cacert = cluster.first.address, cluster.first.member_dir.ca_cert_file
    with (
        Client(f"https://{address}", cacert=cacert) as anonymous,
        pytest.raises(AccessDenied, match="user name is empty"),
    ):
        anonymous.get("a")
    with Client(f"http://{address}", timeout=1.0) as plaintext, pytest.raises(Unavailable):
        plaintext.get("a")


def test_root_password_is_shown_only_in_a_terminal(
    cluster: ThreeMemberCluster, machines: SimulatedHostFactory
) -> None:
    assert "root user. To choose its password, run: kvorumctl user passwd" in cluster.first.output
    assert not re.search(r"\b[0-9a-f]{20}\b", cluster.first.output)

    host = machines("n1")
    screen, terminal = os.openpty()
    with open(screen) as lines, open(terminal, "wb") as output:
        command = [str(KVORUM_BINARY), "up", *host.flags]
        host.process = get_fork_server().spawn(command, host.env, output)
        [password] = re.findall(r"with password (\w+)", next(lines))
        next(line for line in lines if "is ready" in line)
        assert "root" in host.run_ctl("--user", f"root:{password}", "user", "get", "root")


def test_only_names_of_tokens_are_cleaned_up(cluster: ThreeMemberCluster) -> None:
    own, expired = "kvorum-join-team", f"kvorum-join-{bytes(12).hex()}"
    with cluster.first.make_client() as db:
        for name in own, expired:
            db.auth.add_role(name)
            db.put(f"kvorum/join/{name}", "")
        cluster.first.run_ctl("member", "token")
        assert {own, expired} & set(db.auth.roles()) == {own}
        assert db.get(f"kvorum/join/{own}") is not None


def test_outdated_saved_password_is_explained(machines: SimulatedHostFactory) -> None:
    host = machines("n1")
    host.up()
    advice = f"The password is from {host.member_dir.access_file}"
    assert advice not in host.run_ctl("--user", "kvorum:wrong", "get", "a", code=2)
    with host.make_client() as db:
        db.auth.change_password("kvorum", "new")
    assert advice in host.run_ctl("get", "a", code=2)
    assert advice in host.run_doctor()
    host.stop()
    host.spawn_kvorum_up()
    host.wait_for_line(advice)
    host.member_dir.update_access(password="new")
    assert host.run_ctl("put", "a", "b") == "OK\n"


def test_flags_override_saved_credentials(cluster: ThreeMemberCluster) -> None:
    output = cluster.first.run_ctl("--user", "root:wrong", "get", "a", code=2)
    assert "invalid user ID or password" in output
    # The saved credentials are never sent to an explicitly specified endpoint.
    assert "Error" in cluster.first.run_ctl(
        "--endpoints",
        f"http://{cluster.second.address}",
        "--command-timeout=1s",
        "get",
        "a",
        code=1,
    )


# --- invalid tokens -------------------------------------------------------------------------------


def used_token_case(cluster: ThreeMemberCluster) -> tuple[str, str]:
    return cluster.tokens[0], "It has probably been used already"


def truncated_token_case(cluster: ThreeMemberCluster) -> tuple[str, str]:
    return cluster.tokens[2][:-1], "The join token is damaged"


def wrong_format_case(cluster: ThreeMemberCluster) -> tuple[str, str]:
    return "K10::server:secret", "This is not a join token"


def forged_token_case(cluster: ThreeMemberCluster) -> tuple[str, str]:
    token = parse_join_token(cluster.tokens[2])
    return str(
        generate_join_token(token.address, token.ca_hash, "guess")
    ), "does not accept this join token"


def expired_token_case(cluster: ThreeMemberCluster) -> tuple[str, str]:
    token = parse_join_token(cluster.tokens[2])
    return str(token._replace(id=bytes(12))), "This join token has expired."


def wrong_ca_case(cluster: ThreeMemberCluster) -> tuple[str, str]:
    token = parse_join_token(cluster.tokens[2])
    return str(token._replace(ca_hash=bytes(range(16)))), "does not belong to the cluster"


def unreachable_server_case(cluster: ThreeMemberCluster) -> tuple[str, str]:
    token = parse_join_token(cluster.tokens[2])
    return str(token._replace(address="127.0.0.1:1")), "Cannot connect to 127.0.0.1:1"


@pytest.mark.parametrize(
    "make_case",
    [
        used_token_case,
        truncated_token_case,
        wrong_format_case,
        forged_token_case,
        expired_token_case,
        wrong_ca_case,
        unreachable_server_case,
    ],
)
def test_invalid_token_changes_nothing(
    cluster: ThreeMemberCluster, make_case: Callable[[ThreeMemberCluster], tuple[str, str]]
) -> None:
    token, expected = make_case(cluster)
    joiner = cluster.new_machine()
    before = cluster.first.run_ctl("member", "list")
    output = joiner.expect_up_failure("--join", token)
    assert expected in output
    assert "Traceback" not in output
    assert cluster.first.run_ctl("member", "list") == before
    assert not Path(joiner.member_dir.config_file).exists()


def test_impostor_server_receives_no_data(cluster: ThreeMemberCluster, tmp_path: Path) -> None:
    """The impostor speaks TLS, but its CA certificate does not match the hash in the join token, so
    the joining machine must not send it any data."""
    pem_path = tmp_path / "pair.pem"
    pem_path.write_text(issue_member_certificate(create_ca(), "n1", ["127.0.0.1"]))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem_path)
    context.num_tickets = 0  # unread session tickets would cause a connection reset on close
    joiner = cluster.new_machine()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        joiner.spawn_kvorum_up(
            "--join", str(parse_join_token(cluster.tokens[2])._replace(address=address))
        )
        with context.wrap_socket(listener.accept()[0], server_side=True) as connection:
            assert connection.recv(1 << 16) == b""
    joiner.wait_for_line("does not belong to the cluster that issued this token")


def test_plaintext_server_is_treated_as_impostor(cluster: ThreeMemberCluster) -> None:
    joiner = cluster.new_machine()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        joiner.spawn_kvorum_up(
            "--join", str(parse_join_token(cluster.tokens[2])._replace(address=address))
        )
        with listener.accept()[0] as connection:
            connection.recv(1 << 16)
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    joiner.wait_for_line("does not belong to the cluster that issued this token")


# --- machines that cannot join ------------------------------------------------------------------


def test_join_fails_if_port_is_in_use(cluster: ThreeMemberCluster) -> None:
    joiner = cluster.new_machine()
    joiner.address = cluster.first.address
    output = joiner.expect_up_failure("--join", cluster.tokens[2])
    host, _, port = cluster.first.address.rpartition(":")
    assert f"Port {port} on {host} is already in use." in output


def test_join_rejects_directory_of_another_cluster(cluster: ThreeMemberCluster) -> None:
    other = cluster.machines("other")
    other.up()
    other.stop()
    output = other.expect_up_failure("--join", cluster.tokens[2])
    assert "contains a member of a different cluster" in output


def test_join_rejects_directory_not_created_by_up(cluster: ThreeMemberCluster) -> None:
    joiner = cluster.new_machine()
    Path(joiner.member_dir.data_dir, "member").mkdir(parents=True)
    assert "was not created by `kvorum up`" in joiner.expect_up_failure("--join", cluster.tokens[2])


def test_join_rejects_duplicate_name(cluster: ThreeMemberCluster) -> None:
    joiner = cluster.machines("n1")
    output = joiner.expect_up_failure("--join", cluster.first.run_ctl("member", "token").strip())
    assert "The cluster already has a member named n1." in output
    assert cluster.member_names() == ["n1", "n2", "n3"]


def test_replace_rejects_unknown_member_name(cluster: ThreeMemberCluster) -> None:
    """A mistyped name must not add a member, and the user must be able to try again."""
    joiner, token = cluster.new_machine(), cluster.first.run_ctl("member", "token").strip()
    for _ in range(2):
        output = joiner.expect_up_failure("--join", token, "--replace", "n33")
        assert "Cannot replace n33: the cluster has no member with this name." in output
    assert cluster.member_names() == ["n1", "n2", "n3"]


# --- restarting members ---------------------------------------------------------------------------


def test_rerunning_up_restarts_same_member(cluster: ThreeMemberCluster) -> None:
    cluster.second.run_ctl("put", "kept", "here")
    cluster.second.stop()
    before = read_text_or_empty(cluster.second.member_dir.config_file)
    cluster.second.spawn_kvorum_up("--join", cluster.tokens[0])  # repeat the original command
    cluster.second.wait_for_line("Ignoring the token, because")
    cluster.second.wait_for_line("n2 is ready")
    assert "Flags were ignored" in cluster.second.output
    assert read_text_or_empty(cluster.second.member_dir.config_file) == before
    cluster.second.stop()
    cluster.second.spawn_kvorum_up()
    cluster.second.wait_for_line("n2 is ready")
    assert cluster.second.run_ctl("get", "--print-value-only", "kept") == "here\n"


def test_machine_with_missing_data_rejoins_as_new_member(cluster: ThreeMemberCluster) -> None:
    """The machine reports the missing data, and rejoins only when given a join token."""
    with cluster.first.make_client() as client:
        old_id = next(member.id for member in client.cluster.members() if member.name == "n3")
    cluster.third.stop(signal.SIGKILL)
    shutil.rmtree(cluster.third.member_dir.data_dir)
    assert "This member's data is missing" in cluster.third.expect_up_failure()
    token = cluster.first.run_ctl("member", "token").strip()
    # The machine's previous member is replaced automatically, so naming it with --replace is
    # redundant but allowed.
    cluster.third.up("--join", token, "--replace", "n3")
    assert "The data of n3 is missing from this machine" in cluster.third.output
    with cluster.first.make_client() as client:
        ids = {member.name: member.id for member in client.cluster.members()}
        assert parse_join_token(token).user not in client.auth.users(), (
            "the token can still be used"
        )
    assert sorted(ids) == ["n1", "n2", "n3"]
    assert ids["n3"] != old_id


def test_machine_with_lost_log_is_replaced_as_advised(cluster: ThreeMemberCluster) -> None:
    third = cluster.third
    third.stop()
    shutil.rmtree(f"{third.member_dir.data_dir}/member/wal")
    output = third.expect_up_failure(code=EXIT_LOG_LOST)
    [move] = re.findall(r"run `(mv [^`]*)`. Then run `kvorumctl member token`", output)
    subprocess.run(move, shell=True, check=True)
    third.up("--join", cluster.first.run_ctl("member", "token").strip())
    with cluster.first.make_client() as client:
        assert sorted(member.name for member in client.cluster.members()) == ["n1", "n2", "n3"]


def test_first_member_refuses_to_start_with_missing_data(machines: SimulatedHostFactory) -> None:
    """A member that started without its data would have no users, so it would accept
    unauthenticated clients."""
    first = machines("n1")
    first.up()
    first.stop()
    shutil.rmtree(f"{first.member_dir.data_dir}/member")
    assert "This member's data is missing" in first.expect_up_failure()
    service = subprocess.run(
        [KVORUM_BINARY, f"--config-file={first.member_dir.config_file}"], timeout=30, check=False
    )
    assert service.returncode == 1


def test_cluster_works_without_tls(machines: SimulatedHostFactory) -> None:
    """Authentication is still required without TLS."""
    first, second = machines("n1"), machines("n2")
    second.up("--join", first.up("--no-tls"))
    assert second.run_ctl("put", "a", "b") == "OK\n"
    assert "https" not in read_text_or_empty(second.member_dir.config_file)
    with (
        Client(second.address) as anonymous,
        pytest.raises(AccessDenied, match="user name is empty"),
    ):
        anonymous.get("a")


def test_startup_failure_prints_reason(machines: SimulatedHostFactory) -> None:
    """The reason for a startup failure must be printed to the terminal, because the log goes to a
    file where the user might miss it."""
    first = machines("n1")
    first.up()
    first.stop()
    (wal_path,) = Path(first.member_dir.data_dir, "member", "wal").glob("*.wal")
    wal_path.write_bytes(b"\xff" * 4096)
    output = first.expect_up_failure(code=EXIT_LOG_LOST)
    assert "The member stopped because one of its files is damaged: " in output
    assert f"Its log is {first.member_dir.log_file}" in output
    assert f"do: kvorumutl verify {first.member_dir.data_dir}" in first.run_doctor()


def test_member_keeps_running_when_output_pipe_is_closed(machines: SimulatedHostFactory) -> None:
    machine = machines("n1")
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    with open(write_fd, "wb") as terminal:
        command = [str(KVORUM_BINARY), "up", *machine.flags]
        machine.process = get_fork_server().spawn(command, BASE_ENV, terminal)
    log = Path(machine.member_dir.log_file)
    wait_for(
        lambda: log.exists() and "notified init" in log.read_text(),
        "startup",
        timeout=TIMEOUT_SECONDS,
    )
    machine.stop()
    assert machine.process.returncode == -signal.SIGTERM
