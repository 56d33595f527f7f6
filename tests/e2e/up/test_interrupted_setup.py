"""Interrupt ``kvorum up`` after each of its steps, and then rerun it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from harness.simulated_hosts import BASE_ENV, SimulatedHostFactory
from kvorum._cli.up.bootstrap import discard_incomplete_bootstrap
from kvorum._cli.up.flags import build_parser
from kvorum._cli.up.member_files import prepare_member_dir
from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._hosting.provisioning.admin_access import AdminConnectionSettings
from kvorum._hosting.provisioning.join_approval import issue_join_token
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum.client.blocking.transport import Transport


class SimulatedPowerLoss(BaseException):
    """A power failure. Derives from `BaseException` so that the code under test does not catch
    it."""


@contextmanager
def interrupt_after(steps: int) -> Iterator[None]:
    """Raise `SimulatedPowerLoss` after the given number of steps. Each completed file write or
    request counts as one step."""
    remaining = steps

    def count_as_step(function: Any) -> Any:
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            nonlocal remaining
            result = function(*args, **kwargs)
            remaining -= 1
            if remaining == 0:
                raise SimulatedPowerLoss
            return result

        return wrapper

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "replace", count_as_step(os.replace))
        patch.setattr(Transport, "_send", count_as_step(Transport._send))
        yield


def test_interrupted_join_can_be_rerun(machines: SimulatedHostFactory) -> None:
    """No matter where a join is interrupted, it can be rerun with the same token. The rerun
    replaces the old member with exactly one new member, and then the token is revoked."""
    first = machines("n1")
    first.up()
    for steps in count(1):
        joiner = machines(f"cut-{steps}")
        with first.make_client() as client:
            token = issue_join_token(first.member_dir, client)
            dead_member = client.cluster.add_member(f"http://127.0.0.1:{steps}", learner=True)
        was_interrupted = True
        flags = ["--join", str(token), "--replace", f"{dead_member.id:x}"]
        args = build_parser().parse_args([*joiner.flags, *flags])
        try:
            with interrupt_after(steps):
                prepare_member_dir(joiner.member_dir, args)
                was_interrupted = False
        except SimulatedPowerLoss:
            pass
        prepare_member_dir(joiner.member_dir, args)
        assert f"{joiner.name}=https://127.0.0.1" in read_text_or_empty(
            joiner.member_dir.config_file
        )
        with first.make_client() as client:
            assert token.user not in {*client.auth.users(), *client.auth.roles()}
            assert client.get(f"kvorum/join/{token.user}") is None
        assert not os.path.exists(joiner.member_dir.join_key_file)
        if not was_interrupted:
            break
        with first.make_client() as client:
            (added,) = (member for member in client.cluster.members() if member.learner)
            client.cluster.remove_member(added.id)
    assert steps > 15
    joiner.up(*flags)
    assert joiner.run_ctl("put", "a", "b") == "OK\n"


@pytest.mark.parametrize("step", ["secure_new_cluster", "durable_rename"])
def test_interrupted_bootstrap_can_be_rerun(machines: SimulatedHostFactory, step: str) -> None:
    """Files left by a process that exits midway do not block the next attempt."""
    first = machines("n1")
    config_files = [first.member_dir.draft_config_file, first.member_dir.config_file]
    script = f"""
import os, sys
from kvorum._cli.server.main import main
from kvorum._cli.up import bootstrap
original = bootstrap.{step}
def call_then_exit(*args, **kwargs):
    original(*args, **kwargs)
    if any(map(os.path.exists, {config_files!r})):
        os._exit(9)
bootstrap.{step} = call_then_exit
main(["up", *sys.argv[1:]])
"""
    command = [sys.executable, "-c", script, *first.flags]
    result = subprocess.run(command, env=BASE_ENV, capture_output=True, timeout=60, check=False)
    assert result.returncode == 9, result.stderr
    first.spawn_kvorum_up()
    first.wait_for_line("n1 is ready")
    assert first.run_ctl("put", "a", "b") == "OK\n"


def test_join_succeeds_after_interrupted_bootstrap(machines: SimulatedHostFactory) -> None:
    """A user who started to create a new cluster by mistake can still join an existing one."""
    first, second = machines("n1"), machines("n2")
    token = first.up()
    Path(second.member_dir.path).mkdir()
    Path(second.member_dir.draft_config_file).write_text("name: n2\n")
    Path(second.member_dir.access_file).write_text(
        AdminConnectionSettings("a", "b", "c").format_env_file()
    )
    second.up("--join", token)
    assert second.run_ctl("put", "a", "b") == "OK\n"


def test_abandoned_bootstrap_leaves_no_ca(tmp_path: Path) -> None:
    """A leftover CA would make a plaintext cluster appear to use TLS."""
    member_dir = MemberDir(str(tmp_path))
    for path in (
        member_dir.draft_config_file,
        member_dir.access_file,
        member_dir.ca_cert_file,
        member_dir.ca_key_file,
    ):
        write_private_file(path, "x")
    discard_incomplete_bootstrap(member_dir)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


def test_bootstrap_is_refused_after_interrupted_join(machines: SimulatedHostFactory) -> None:
    """Forgetting --join on the second attempt must not create a separate cluster."""
    first = machines("n1")
    Path(first.member_dir.path).mkdir()
    Path(first.member_dir.access_file).write_text(
        AdminConnectionSettings("a", "b", "c").format_env_file()
    )
    assert "never finished joining" in first.expect_up_failure()
    assert "This is not a join token" in first.expect_up_failure("--join", "")
