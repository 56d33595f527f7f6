"""The entry point of ``kvorumctl``."""

from __future__ import annotations

import os
import sys
from typing import Final, NoReturn

from kvorum._cli.ctl.command_definitions import ROOT_COMMAND
from kvorum._cli.ctl.local_member_defaults import apply_local_member_defaults
from kvorum._cli.framework import runner
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.env_flags import apply_env_flags

_OFFLINE_COMMANDS: Final = frozenset(("backup choose", "completion", "help", "options", "version"))
"""The commands that do not connect to a server."""


def run_and_exit() -> NoReturn:
    """Run the program. Memory is not freed before the process exits, which would take a large part
    of a short command's time."""
    code = main()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def main(args: list[str] | None = None) -> int:
    return runner.main(ROOT_COMMAND, args, run=run_ctl_command)


def run_ctl_command(invocation: Invocation) -> int:
    """Run a command. Its flags may also come from etcdctl's environment variables, or from the file
    of a member that ``kvorum up`` created on this machine."""
    apply_env_flags(invocation, os.environ)
    name = " ".join(command.name for command in invocation.path[1:])
    if name and name not in _OFFLINE_COMMANDS:
        apply_local_member_defaults(invocation, os.environ)
    if invocation["debug"]:
        from kvorum._cli.ctl.global_flags import enable_debug_output

        enable_debug_output(invocation)
    try:
        return runner.run_command(invocation)
    except Exception as error:
        # Imported here because commands such as `help` and `version` do not need a client.
        from kvorum.client.errors import Error

        if not isinstance(error, Error):
            raise
        from kvorum._cli.ctl.error_messages import to_command_error

        raise to_command_error(error, invocation) from None
