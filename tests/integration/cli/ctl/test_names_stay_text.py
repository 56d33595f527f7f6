"""Tests that names cannot add lines to kvorumctl's output, or words to the commands that it
suggests."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from harness.free_ports import free_port
from harness.member_process import MemberFactory, MemberProcess
from tests.integration.cli.ctl.etcdctl_comparison import (
    FAST_SERVER_FLAGS,
    run_in_terminal,
    run_kvorumctl,
)

pytestmark = pytest.mark.realtime

NAME = "rack 1 $(echo x) '\"\x1b[2K\nfake"
ESCAPED = r"\u001b[2K\nfake"
PERSIAN_NAME = "\u0639\u0644\u06cc\u200c\u0631\u0636\u0627"
"""A legitimate name with a character that is not printable."""


@pytest.fixture(scope="module")
def server(kvorum: Path, module_members: MemberFactory) -> MemberProcess:
    server = module_members(kvorum, flags=FAST_SERVER_FLAGS).start()
    for args in (
        ("user", "add", NAME, "--no-password"),
        ("user", "add", PERSIAN_NAME, "--no-password"),
        ("role", "add", NAME),
        ("user", "grant-role", NAME, NAME),
        ("role", "grant-permission", NAME, "read", "plain"),
        ("put", NAME, "one\ntwo\x1b[2K"),
    ):
        run_in_pipe(server, *args)
    return server


@pytest.fixture(scope="module")
def named_server(kvorum: Path, module_members: MemberFactory) -> MemberProcess:
    server = module_members(kvorum, flags=FAST_SERVER_FLAGS)
    server.flags = [*server.flags, f"--name={NAME}", f"--initial-cluster={NAME}={server.peer_url}"]
    return server.start()


def run_in_pipe(server: MemberProcess, *args: str) -> str:
    result = run_kvorumctl(["--endpoints", server.endpoint, *args], b"", {})
    assert result.code == 0, result
    return result.out.decode()


def run_bash(script: str) -> list[str]:
    done = subprocess.run(["bash", "-c", script], capture_output=True, check=True, text=True)
    return done.stdout.split("\0")[:-1]


def assert_escaped(output: str) -> None:
    assert ESCAPED in output
    assert "\x1b" not in output
    assert "\nfake" not in output


@pytest.mark.parametrize(
    "args",
    [("user", "list"), ("role", "list"), ("user", "get", NAME), ("user", "get", NAME, "--detail")],
    ids=["user list", "role list", "user get", "role get"],
)
def test_users_and_roles_are_escaped(server: MemberProcess, args: tuple[str, ...]) -> None:
    assert_escaped(run_in_pipe(server, *args))


@pytest.mark.parametrize("output_format", ["simple", "table"])
def test_members_are_escaped(named_server: MemberProcess, output_format: str) -> None:
    assert_escaped(run_in_pipe(named_server, "member", "list", "-w", output_format))


def test_scripts_get_keys_values_and_ordinary_names_unchanged(server: MemberProcess) -> None:
    assert PERSIAN_NAME in run_in_pipe(server, "user", "list").split("\n")
    assert run_in_pipe(server, "get", NAME) == f"{NAME}\none\ntwo\x1b[2K\n"


def test_terminal_gets_keys_and_values_without_control_codes(server: MemberProcess) -> None:
    output = run_in_terminal("--endpoints", server.endpoint, "get", NAME)
    assert_escaped(output)
    assert output.splitlines()[1:] == ["one", r"two\u001b[2K"]


def test_suggested_command_has_the_name_as_one_word(named_server: MemberProcess) -> None:
    lines = run_in_pipe(named_server, "member", "replace", NAME).splitlines()
    [command] = [line for line in lines if line.strip().startswith("kvorumctl member replace")]
    assert run_bash(rf"printf '%s\0' {command}") == ["kvorumctl", "member", "replace", NAME]


def test_variables_of_member_add_can_be_pasted(server: MemberProcess) -> None:
    url = f"http://127.0.0.1:{free_port()}"
    output = run_in_pipe(server, "member", "add", NAME, "--learner", f"--peer-urls={url}")
    variables = output.partition("\n\n")[2]
    name, cluster = run_bash(variables + r'printf "%s\0" "$ETCD_NAME" "$ETCD_INITIAL_CLUSTER"')
    assert name == NAME
    assert f"{NAME}={url}" in cluster
