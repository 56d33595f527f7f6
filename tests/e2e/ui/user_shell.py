"""Run commands as a user does who pastes them into bash."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from harness.member_process import KVORUM_BINARY
from harness.polling import HANG_SECONDS
from harness.simulated_hosts import BASE_ENV

AWKWARD = '''it's a "$name"'''
"""A name that a shell changes or splits unless it is quoted properly."""


class UserShell:
    """Works in ``directory``, and prefers the programs in its ``bin``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.env = BASE_ENV | {
            "PATH": os.pathsep.join(
                (str(directory / "bin"), str(KVORUM_BINARY.parent), os.defpath)
            ),
            # A command that does not say where its member is must fail, and not reach another one.
            "KVORUM_DIR": str(directory / "nothing"),
        }

    def run(self, command: str, *, code: int = 0, stdin: str = "") -> str:
        """Return all output of a command."""
        result = subprocess.run(
            ["bash", "-c", command],
            cwd=self.directory,
            env=self.env,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            timeout=HANG_SECONDS,
        )
        assert result.returncode == code, f"{command}\n{result.stdout}"
        return result.stdout

    def read_first_line(self, command: str) -> str:
        """Return the first line of a command that does not end by itself."""
        with subprocess.Popen(
            ["bash", "-c", command], env=self.env, stdout=subprocess.PIPE, text=True
        ) as process:
            try:
                assert process.stdout is not None
                return process.stdout.readline()
            finally:
                process.terminate()

    def split(self, command: str) -> list[str]:
        return self.run(f"printf '%s\\0' {command}").split("\0")[:-1]

    def fake_programs(self, *names: str) -> None:
        """Replace programs that would change or search this machine with ones that print their
        arguments."""
        (self.directory / "bin").mkdir()
        for name in names:
            path = self.directory / "bin" / name
            path.write_text(f'#!/bin/sh\nprintf "[%s]" {name} "$@"\n')
            path.chmod(0o700)
