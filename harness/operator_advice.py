"""Reads why a member has refused to start, and follows its advice like an operator."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Mapping
from functools import partial
from typing import Final

from harness.member_process import KVORUM_BINARY, MemberProcess
from harness.polling import wait_for
from kvorum._common.exit_codes import EXIT_FAILED, EXIT_LOG_LOST

REPLACEMENT_PATTERN: Final = re.compile(r"run `([^`]+)`\. Then change these settings[^`]*`([^`]+)`")
"""Matches the advice to replace a member. The groups are the command and the flags."""


def wait_for_fatal_error(member: MemberProcess, code: int = EXIT_FAILED) -> str:
    """Wait until a member exits with this code, and return the error in its last log entry."""
    assert member.wait_exit(timeout=60) == code, member.log_tail(3)
    return str(member.log_entries()[-1]["error"])


def wait_for_lost_log(member: MemberProcess) -> str:
    """Like `wait_for_fatal_error`, for a member whose log is lost."""
    return wait_for_fatal_error(member, EXIT_LOG_LOST)


def run_suggested_command(message: str, env: Mapping[str, str] | None = None) -> str:
    """Run the first command in a message, and return its output."""
    steps = re.findall("`([^`]+)`", message)[0].split(" && ")
    return "".join(
        wait_for(partial(_try_command, step, env or {}), f"the success of {step}", interval=0.5)[0]
        for step in steps
    )


def _try_command(command: str, env: Mapping[str, str]) -> tuple[str] | None:
    path = f"{KVORUM_BINARY.parent}{os.pathsep}{os.defpath}"
    environment = {**os.environ, **env, "PATH": path}
    result = subprocess.run(
        command, shell=True, env=environment, capture_output=True, text=True, check=False
    )
    # As in etcd, a member rejects membership changes for five seconds after it starts.
    if "unhealthy cluster" in result.stderr or "not enough started" in result.stderr:
        return None
    assert result.returncode == 0, f"{command} failed: {result.stderr}"
    return (result.stdout,)


def replace_as_advised(member: MemberProcess, message: str) -> None:
    """Follow the advice to replace a stopped member. The caller starts it."""
    advice = REPLACEMENT_PATTERN.search(message)
    assert advice is not None, message
    run_suggested_command(advice[0])
    member.flags += shlex.split(advice[2])


def start_and_replace(member: MemberProcess) -> MemberProcess:
    """Start a member whose log is lost, follow its advice, and wait until it is healthy."""
    member.spawn()
    replace_as_advised(member, wait_for_lost_log(member))
    return member.start()
