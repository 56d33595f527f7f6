"""Reads flags from environment variables, as etcdctl does."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Final

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError, UsageError
from kvorum._common.stdio import escape_for_terminal

_NON_FLAG_VARIABLES: Final = ("ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END")
"""Variables that do not set a flag."""


def apply_env_flags(invocation: Invocation, environ: Mapping[str, str]) -> None:
    """Set flags of the tool from environment variables, such as ``--dial-timeout`` from
    ``ETCDCTL_DIAL_TIMEOUT``. Empty variables are ignored.

    Variables with an unknown name are ignored with a warning. Raises `CommandError` if a variable
    and its flag are both set, or if a value is invalid. etcdctl would use the flag's default
    instead, which can mean another cluster, or no TLS.
    """
    flags = {f"ETCDCTL_{_to_env_name(flag.name)}": flag for flag in invocation.path[0].shared_flags}
    for name, value in environ.items():
        if not name.startswith("ETCDCTL_") or name in _NON_FLAG_VARIABLES:
            continue
        flag = flags.get(name)
        if flag is None:
            _print_warning(f"unrecognized environment variable {name}={value}")
        elif flag.name in invocation.explicit_flags:
            raise CommandError(
                f"conflicting environment variable {name} is shadowed by the flag --{flag.name}:"
                " unset the variable or omit the flag"
            )
        elif value:
            try:
                invocation.explicit_flags[flag.name] = flag.parse_value(value)
            except UsageError as error:
                raise CommandError(f"{name} cannot be used: {error}", EXIT_BAD_ARGS) from None


def _to_env_name(name: str) -> str:
    return name.replace("-", "_").upper()


def _print_warning(text: str) -> None:
    sys.stderr.write(f"Warning: {escape_for_terminal(text)}\n")
