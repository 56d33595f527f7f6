"""Runs Kvorum with a fault planted into it.

``python -m fuzz.planted FAULT FD`` is `kvorum.testing.template`, whose members then all have the
fault. `build_command` gives a command for any of Kvorum's programs.
"""

from __future__ import annotations

import socket
import sys
from pathlib import Path
from typing import Final

from tests.harness.project import ROOT

BIN_DIR: Final = Path(sys.executable).parent
_LAUNCH_CODE: Final = "from fuzz.planted import run; run()"


def build_command(name: str, mutation: str) -> list[str]:
    """The first words of a command that runs ``kvorum``, ``kvorumctl`` or ``kvorumutl``."""
    path = str(BIN_DIR / name)
    launcher = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-c", _LAUNCH_CODE, mutation]
    return [*launcher, path] if mutation else [path]


def run_with_mutation() -> None:
    """Plant the fault that the first argument names, and be the program that the others are."""
    from fuzz.faults import MUTATIONS
    from tests.harness.forked import load_entry_point

    mutation, *sys.argv = sys.argv[1:]
    MUTATIONS[mutation].inject()
    sys.exit(load_entry_point(Path(sys.argv[0]).name)())


if __name__ == "__main__":
    from fuzz.faults import MUTATIONS
    from kvorum.testing.template import main

    MUTATIONS[sys.argv[1]].inject()
    main(socket.socket(fileno=int(sys.argv[2])))
