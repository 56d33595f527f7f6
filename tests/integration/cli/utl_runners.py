"""Helpers that run etcdutl and kvorumutl on copies of the same files."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from kvorum._cli.framework import runner
from kvorum._cli.utl.main import ROOT_COMMAND
from kvorum._common import log

COMMAND_TIMEOUT_SECONDS = 60.0


class CommandResult(NamedTuple):
    """A command's exit code, standard output and first error line."""

    code: int
    out: str
    error: str


def find_error_line(text: str) -> str:
    """Return the first line that starts with "Error: ", skipping log lines."""
    errors = [line for line in text.splitlines() if line.startswith("Error: ")]
    return errors[0] if errors else ""


class EtcdutlRunner:
    def __init__(self, binary: Path, directory: Path) -> None:
        self.binary = binary
        self.directory = directory

    def __call__(self, *args: str) -> CommandResult:
        result = subprocess.run(
            [str(self.binary), *args],
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        return CommandResult(result.returncode, result.stdout, find_error_line(result.stderr))


class KvorumutlRunner:
    """Runs kvorumutl in the test process. The tests run about a hundred commands, and starting an
    interpreter for each would add a minute in total."""

    def __init__(self, directory: Path, capture: pytest.CaptureFixture[str]) -> None:
        self.directory = directory
        self._capture = capture

    def __call__(self, *args: str) -> CommandResult:
        previous_cwd = Path.cwd()
        os.chdir(self.directory)
        self._capture.readouterr()
        try:
            code = runner.main(ROOT_COMMAND, list(args))
        finally:
            os.chdir(previous_cwd)
            log.configure_logging()
        out, error = (text.replace("kvorumutl", "etcdutl") for text in self._capture.readouterr())
        return CommandResult(code, out, find_error_line(error))


def copy_directory(source: Path, target: Path) -> Path:
    """Copy a directory and return `target`. Sparse files, such as WAL segments, stay sparse."""
    subprocess.run(["cp", "-a", "--sparse=always", str(source), str(target)], check=True)
    return target


def parse_help_flags(help_text: str) -> dict[str, tuple[str, str]]:
    """Parse ``--help`` output into a dict that maps each flag name to a (type, default) pair."""
    flags = {}
    for line in help_text.splitlines():
        match = re.match(r"\s+(?:-\w, )?--([\w-]+)(?: (\w+))?  ", line)
        if match:
            default = re.search(r"\(default (.*?)\)", line)
            flags[match[1]] = (match[2] or "", default[1] if default else "")
    return flags
