"""How the tools end when something is amiss with their output."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

TOOL = """
import sys
from kvorum.commands.tools.errors import Failure
from kvorum.commands.tools.options import Command
from kvorum.commands.tools.program import main

def work(call):
    print("a part of it")
    {end}

sys.exit(main(Command("tool", "a tool", "a:b"), [], run=work))
"""
BUFFERED = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}


@pytest.mark.parametrize("end", ["return 0", "raise Failure('no more')"])
def test_a_reader_that_has_gone_ends_them_quietly(end: str) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "wb") as output:
        command = [sys.executable, "-c", TOOL.format(end=end)]
        done = subprocess.run(command, stdout=output, stderr=-1, env=BUFFERED, check=False)
    assert (done.returncode, done.stderr) == (-signal.SIGPIPE, b"")


@pytest.mark.parametrize(("end", "code"), [("return 0", 0), ("raise Failure('no more', 5)", 5)])
def test_closed_streams_do_not_matter(end: str, code: int) -> None:
    command = ["sh", "-c", '"$0" -c "$1" <&- >&- 2>&-', sys.executable, TOOL.format(end=end)]
    assert subprocess.run(command, check=False).returncode == code


def test_a_full_disk_is_told() -> None:
    with open("/dev/full", "wb") as full:
        command = [sys.executable, "-c", TOOL.format(end="return 0")]
        done = subprocess.run(command, stdout=full, stderr=-1, env=BUFFERED, check=False)
    assert (done.returncode, done.stderr) == (1, b"Error: [Errno 28] No space left on device\n")
