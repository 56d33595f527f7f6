"""Reads flags from environment variables, as etcdctl does."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Final

from kvorum.commands.tools.errors import BAD_ARGUMENTS, Failure, UsageError
from kvorum.commands.tools.options import Invocation

_OTHERS: Final = ("ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END")
"""Variables that do not set a flag."""


def add_environment(call: Invocation, environ: Mapping[str, str]) -> None:
    """Set flags of the tool from environment variables, such as ``--dial-timeout`` from
    ``ETCDCTL_DIAL_TIMEOUT``. Empty variables are ignored.

    Variables with an unknown name are ignored with a warning. Raises Failure if a variable and its
    flag are both set, or if a value is invalid. etcdctl would use the flag's default instead, which
    can mean another cluster, or no TLS.
    """
    flags = {f"ETCDCTL_{_upper(flag.name)}": flag for flag in call.path[0].shared}
    for name, value in environ.items():
        if not name.startswith("ETCDCTL_") or name in _OTHERS:
            continue
        flag = flags.get(name)
        if flag is None:
            _warn(f"unrecognized environment variable {name}={value}")
        elif flag.name in call.given:
            raise Failure(
                f"conflicting environment variable {name} is shadowed by the flag --{flag.name}:"
                " unset the variable or omit the flag"
            )
        elif value:
            try:
                call.given[flag.name] = flag.read(value)
            except UsageError as error:
                raise Failure(f"{name} cannot be used: {error}", BAD_ARGUMENTS) from None


def _upper(name: str) -> str:
    return name.replace("-", "_").upper()


def _warn(text: str) -> None:
    sys.stderr.write(f"Warning: {text}\n")
