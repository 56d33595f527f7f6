"""Runs ``kvorumctl ui``."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

COMMAND = (str(Path(sys.executable).with_name("kvorumctl")), "ui")


@contextmanager
def run_ui(*flags: str, **variables: str) -> Iterator[str]:
    """Provide the link, without the ``/ui/`` at its end."""
    with subprocess.Popen(
        [*COMMAND, *flags], env=variables, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout is not None
            link = process.stdout.readline()
            assert link.endswith("/ui/\n"), link
            yield link.removesuffix("/ui/\n")
        finally:
            process.terminate()
