"""Shows the flags that all commands have: ``kvorumctl options`` describes them, and ``--debug``
prints their values."""

from __future__ import annotations

import sys

from kvorum._cli.framework.argparser import BOOL, DURATION, STRINGS, Flag, Invocation
from kvorum._cli.framework.helptext import format_flag_help
from kvorum._common.gocompat import durations
from kvorum._common.redact import is_secret_setting


def print_global_flags_help(invocation: Invocation) -> int:
    sys.stdout.write("The following options can be passed to any command:\n\n")
    sys.stdout.write(format_flag_help(invocation.path[0].shared_flags))
    return 0


def enable_debug_output(invocation: Invocation) -> None:
    """Print the values of the flags to standard error, and log what the client does from now on."""
    import logging

    for flag in invocation.path[0].shared_flags:
        name = flag.name.replace("-", "_").upper()
        sys.stderr.write(f"ETCDCTL_{name}={_format_flag_value(flag, invocation[flag.name])}\n")
    logging.basicConfig(level=logging.DEBUG, format="%(asctime)s %(name)s %(message)s")


def _format_flag_value(flag: Flag, value: object) -> str:
    if value and is_secret_setting(flag.name):
        return "(given)"
    if flag.kind is STRINGS:
        return f"[{' '.join(value)}]"  # type: ignore[arg-type]
    if flag.kind is DURATION:
        return durations.format_duration(round(value * durations.SECOND))  # type: ignore[operator]
    return str(value).lower() if flag.kind is BOOL else str(value)
