"""Runs etcdutl and kvorumutl on copies of the same files."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from kvorum.commands.tools import program
from kvorum.commands.tools.utl.main import TOOL
from kvorum.common import log

SECONDS = 60.0


class Run(NamedTuple):
    """What a command printed, and its exit code. ``error`` is the line that says what is wrong."""

    code: int
    out: str
    error: str


def error_line(text: str) -> str:
    """The first line with an error. Lines of the log are passed over."""
    found = [line for line in text.splitlines() if line.startswith("Error: ")]
    return found[0] if found else ""


class Etcdutl:
    def __init__(self, binary: Path, folder: Path) -> None:
        self.binary = binary
        self.folder = folder

    def __call__(self, *args: str) -> Run:
        done = subprocess.run(
            [str(self.binary), *args],
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=SECONDS,
            check=False,
        )
        return Run(done.returncode, done.stdout, error_line(done.stderr))


class Kvorumutl:
    """In this process: a start of Python for each of a hundred commands would take a minute."""

    def __init__(self, folder: Path, capture: pytest.CaptureFixture[str]) -> None:
        self.folder = folder
        self._capture = capture

    def __call__(self, *args: str) -> Run:
        before = Path.cwd()
        os.chdir(self.folder)
        self._capture.readouterr()
        try:
            code = program.main(TOOL, list(args))
        finally:
            os.chdir(before)
            log.configure()
        out, error = (text.replace("kvorumutl", "etcdutl") for text in self._capture.readouterr())
        return Run(code, out, error_line(error))


def copied(source: Path, target: Path) -> Path:
    """The same files in a new folder; sparse ones, as segments of the log are, stay so."""
    subprocess.run(["cp", "-a", "--sparse=always", str(source), str(target)], check=True)
    return target


def flags_in(help_text: str) -> dict[str, tuple[str, str]]:
    """Type and default by the name of the flag, from what ``--help`` prints."""
    found = {}
    for line in help_text.splitlines():
        match = re.match(r"\s+(?:-\w, )?--([\w-]+)(?: (\w+))?  ", line)
        if match:
            default = re.search(r"\(default (.*?)\)", line)
            found[match[1]] = (match[2] or "", default[1] if default else "")
    return found


def remove(path: Path) -> None:
    shutil.rmtree(path, ignore_errors=True)
