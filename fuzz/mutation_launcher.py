"""Runs Kvorum with a mutation injected.

``python -m fuzz.mutation_launcher MUTATION FD`` runs `kvorum.testing.fork_server`, so that every
forked member has the mutation. `build_command` returns a command for any Kvorum executable.
"""

from __future__ import annotations

import socket
import sys
from pathlib import Path
from typing import Final

from harness.user_project import ROOT

BIN_DIR: Final = Path(sys.executable).parent
_LAUNCH_CODE: Final = "from fuzz.mutation_launcher import run_with_mutation; run_with_mutation()"


def build_command(name: str, mutation: str) -> list[str]:
    """Return the command prefix that runs ``kvorum``, ``kvorumctl`` or ``kvorumutl``."""
    path = str(BIN_DIR / name)
    launcher = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-c", _LAUNCH_CODE, mutation]
    return [*launcher, path] if mutation else [path]


def run_with_mutation() -> None:
    """Inject the mutation named by the first argument, then run the remaining arguments as a
    command."""
    from fuzz.mutations import MUTATIONS
    from harness.forkserver import load_entry_point

    mutation, *sys.argv = sys.argv[1:]
    MUTATIONS[mutation].inject()
    sys.exit(load_entry_point(Path(sys.argv[0]).name)())


if __name__ == "__main__":
    from fuzz.mutations import MUTATIONS
    from kvorum.testing.fork_server import main

    MUTATIONS[sys.argv[1]].inject()
    main(socket.socket(fileno=int(sys.argv[2])))
