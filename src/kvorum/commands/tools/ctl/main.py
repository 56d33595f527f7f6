"""The entry point of ``kvorumctl``."""

from __future__ import annotations

import gc
import os
import sys
from typing import Final, NoReturn

from kvorum.commands.tools import program
from kvorum.commands.tools.ctl.commands import TOOL
from kvorum.commands.tools.ctl.own import add_own_member
from kvorum.commands.tools.environ import add_environment
from kvorum.commands.tools.options import Invocation

_OBJECTS: Final = 200_000
"""The garbage collector only runs after this number of new objects. Most commands finish before."""
_WITHOUT_SERVER: Final = frozenset(("completion", "help", "options", "version"))
"""The commands that do not connect to a server."""


def start() -> NoReturn:
    """Run the program. Two shortcuts save a third of a short command's time: the garbage collector
    does not run while modules are imported, and memory is not freed before the process exits."""
    gc.set_threshold(_OBJECTS)
    code = main()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def main(args: list[str] | None = None) -> int:
    return program.main(TOOL, args, run=run)


def run(call: Invocation) -> int:
    """Run a command. Its flags may also come from etcdctl's environment variables, or from the file
    of a member that ``kvorum up`` created on this machine."""
    add_environment(call, os.environ)
    if call.path[1:] and call.path[1].name not in _WITHOUT_SERVER:
        add_own_member(call, os.environ)
    if call["debug"]:
        from kvorum.commands.tools.ctl.options import show_values

        show_values(call)
    try:
        return program.run_command(call)
    except Exception as error:
        # Imported here because commands such as `help` and `version` do not need a client.
        from kvorum.client.errors import Error

        if not isinstance(error, Error):
            raise
        from kvorum.commands.tools.ctl.failures import failure

        raise failure(error, call) from None
