"""Tests for how the command-line tools exit when they cannot write their output."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.realtime

TOOL_SCRIPT = """
import sys
from kvorum._cli.framework.errors import CommandError
from kvorum._cli.framework.argparser import Command
from kvorum._cli.framework.runner import main

def work(call):
    print("a part of it")
    {end}

sys.exit(main(Command("tool", "a tool", "a:b"), [], run=work))
"""
BUFFERED_ENV = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}


@pytest.mark.parametrize("last_statement", ["return 0", "raise CommandError('no more')"])
def test_broken_pipe_ends_tool_silently(last_statement: str) -> None:
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    with open(write_fd, "wb") as output:
        command = [sys.executable, "-c", TOOL_SCRIPT.format(end=last_statement)]
        result = subprocess.run(command, stdout=output, stderr=-1, env=BUFFERED_ENV, check=False)
    assert (result.returncode, result.stderr) == (-signal.SIGPIPE, b"")


@pytest.mark.parametrize(
    ("last_statement", "code"), [("return 0", 0), ("raise CommandError('no more', 5)", 5)]
)
def test_closed_standard_streams_do_not_change_exit_code(last_statement: str, code: int) -> None:
    command = [
        "sh",
        "-c",
        '"$0" -c "$1" <&- >&- 2>&-',
        sys.executable,
        TOOL_SCRIPT.format(end=last_statement),
    ]
    assert subprocess.run(command, check=False).returncode == code


def test_full_disk_is_reported() -> None:
    with open("/dev/full", "wb") as full:
        command = [sys.executable, "-c", TOOL_SCRIPT.format(end="return 0")]
        result = subprocess.run(command, stdout=full, stderr=-1, env=BUFFERED_ENV, check=False)
    assert (result.returncode, result.stderr) == (1, b"Error: [Errno 28] No space left on device\n")
