"""Runs Kvorum with a fault planted into it.

``python -m fuzz.planted FAULT FD`` is `kvorum.testing.template`, whose members then all have the
fault. `program` gives a command for any of Kvorum's programs.
"""

from __future__ import annotations

import socket
import sys
from pathlib import Path
from typing import Final

from tests.harness.project import ROOT

PROGRAMS: Final = Path(sys.executable).parent
_CODE: Final = "from fuzz.planted import run; run()"


def program(name: str, fault: str) -> list[str]:
    """The first words of a command that runs ``kvorum``, ``kvorumctl`` or ``kvorumutl``."""
    path = str(PROGRAMS / name)
    planted = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-c", _CODE, fault]
    return [*planted, path] if fault else [path]


def run() -> None:
    """Plant the fault that the first argument names, and be the program that the others are."""
    from fuzz.faults import FAULTS
    from tests.harness.forked import main_of

    fault, *sys.argv = sys.argv[1:]
    FAULTS[fault].plant()
    sys.exit(main_of(Path(sys.argv[0]).name)())


if __name__ == "__main__":
    from fuzz.faults import FAULTS
    from kvorum.testing.template import main

    FAULTS[sys.argv[1]].plant()
    main(socket.socket(fileno=int(sys.argv[2])))
