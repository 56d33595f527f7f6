"""Runs one command of a tool, and converts its errors to exit codes."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, NoReturn, cast

from kvorum._cli.framework.argparser import (
    BOOL,
    STRING,
    Command,
    Flag,
    Invocation,
    find_missing_flags,
    parse_command_line,
)
from kvorum._cli.framework.errors import CommandError, UsageError
from kvorum._common import stdio
from kvorum._common.redact import hide_secrets_from_process_list
from kvorum.version import ETCD_VERSION, VERSION

COMPLETE_COMMAND_NAME = "__complete"
"""The command that shells run to complete a line. Tools that use Go's cobra have the same one."""


def run_command(invocation: Invocation) -> int:
    """Import the module of a command, and run the command."""
    code: int = import_function(invocation.command.run)(invocation)
    return code


def main(
    tool: Command, args: list[str] | None = None, *, run: Callable[[Invocation], int] = run_command
) -> int:
    """Run a command and return the exit code. A tool can pass ``run`` to do the same work around
    each of its commands."""
    stdio.reopen_closed_stdio()
    args = sys.argv[1:] if args is None else args
    hide_secrets_from_process_list(args)
    # Keys may contain any bytes. Those that are not UTF-8 become surrogate escapes, and are written
    # unchanged.
    for stream in (sys.stdout, sys.stderr):
        cast(Any, stream).reconfigure(encoding="utf-8", errors="surrogateescape")
    try:
        code = _run_and_report_errors(tool, args, run)
        # If the reader of a pipe has exited, this fails, and is handled below. Otherwise, Python
        # would flush the output at exit and print an error.
        sys.stdout.flush()
    except BrokenPipeError:
        _exit_with_signal("SIGPIPE")
    except KeyboardInterrupt:
        _exit_with_signal("SIGINT")
    except OSError as error:  # usually a full disk
        sys.stderr.write(f"Error: {stdio.escape_for_terminal(str(error))}\n")
        stdio.discard_stdout()
        return 1
    return code


def _run_and_report_errors(tool: Command, args: list[str], run: Callable[[Invocation], int]) -> int:
    """Run the command, and print its error if it fails."""
    try:
        return _dispatch_command(tool, args, run)
    except UsageError as error:
        from kvorum._cli.framework.helptext import format_usage

        code, text = error.code, f"{error}\n{format_usage(error.path or [tool])}"
    except CommandError as error:
        code, text = error.code, f"{error}\n"
    # In a terminal, this keeps the error below the output that was printed before it.
    sys.stdout.flush()
    sys.stderr.write(f"Error: {stdio.escape_lines_for_terminal(text)}")
    return code


def _dispatch_command(tool: Command, args: list[str], run: Callable[[Invocation], int]) -> int:
    if args[:1] == [COMPLETE_COMMAND_NAME]:
        from kvorum._cli.framework.shell_completion import print_completions

        return print_completions(tool, args[1:])
    invocation = parse_command_line(tool, args)
    if invocation.explicit_flags.get("version") and VERSION_FLAG in invocation.command.flags:
        return run_version(invocation)
    if invocation.explicit_flags.get("help") or not invocation.command.run:
        return print_help(invocation.path)
    try:
        missing_flags = find_missing_flags(invocation)
        if missing_flags:
            names = ", ".join(f'"{name}"' for name in missing_flags)
            raise UsageError(f"required flag(s) {names} not set")
        return run(invocation)
    except UsageError as error:
        error.path = invocation.path
        raise


def import_function(reference: str) -> Any:
    """Return the function named by ``.module:function``, which is relative to ``kvorum._cli``."""
    from importlib import import_module

    module, _, function = reference.partition(":")
    return getattr(import_module(module, "kvorum._cli"), function)


def print_help(path: list[Command]) -> int:
    from kvorum._cli.framework.helptext import format_help

    sys.stdout.write(format_help(path))
    return 0


def run_help(invocation: Invocation) -> int:
    """``help COMMAND``: print the same as ``COMMAND --help``."""
    tool = invocation.path[0]
    path = [tool]
    for word in invocation.args:
        command = path[-1].find_subcommand(word)
        if command is None:
            raise CommandError(f'unknown command "{" ".join(invocation.args)}"')
        path.append(command)
    return print_help(path)


def run_version(invocation: Invocation) -> int:
    """Print the version of the etcd tool that this one can replace, followed by Kvorum's
    version."""
    name = invocation.path[0].name.replace("kvorum", "etcd")
    sys.stdout.write(f"{name} version: {ETCD_VERSION}\n")
    sys.stdout.write(f"API version: {ETCD_VERSION.rpartition('.')[0]}\n")
    sys.stdout.write(f"Kvorum version: {VERSION}\n")
    return 0


HELP_COMMAND = Command("help [command]", "Show help for a command", ".framework.runner:run_help")
EXPORT_FLAGS = (
    Flag("as", STRING, "output format: json or yaml", default="json", choices=("json", "yaml")),
    Flag("leased", BOOL, "include keys that are attached to a lease"),
    Flag("relative", BOOL, "remove the prefix from the keys"),
)
"""The flags of both tools for the files of `kvorum._cli.framework.key_export`."""

KEY_FLAGS = (
    Flag(
        "secret-file",
        STRING,
        "verify and decrypt with the secrets of embed.join in these files, separated by commas",
    ),
    Flag(
        "signed-by",
        STRING,
        "trust these public keys, separated by commas (default: the archive's only key)",
    ),
    Flag("unsigned", BOOL, "also accept backups that are not signed with a trusted key"),
)
ARCHIVE_FLAGS = (
    Flag("cluster-id", STRING, "read this CLUSTER or CLUSTER/TIMELINE, and not the current one"),
    Flag("identity", STRING, "file with the private key (age) that decrypts the backups"),
    *KEY_FLAGS,
)
"""The flags of both tools for backup archives."""

COMPLETION_COMMAND = Command(
    "completion bash|zsh|fish|powershell",
    "Print a script that completes this tool's commands in your shell",
    ".framework.shell_completion:print_completion_script",
    complete=".framework.shell_completion:complete_shell_names",
)
VERSION_COMMAND = Command("version", "Show the version", ".framework.runner:run_version")
VERSION_FLAG = Flag("version", BOOL, "show the version")
"""etcd's tools only have the command, but the server only has the flag, so people try both."""


def _exit_with_signal(name: str) -> NoReturn:
    """End the process with a signal, as other programs do: SIGPIPE if the reader of the output has
    exited, SIGINT after Ctrl-C. If the process only returned an exit code, the shell script that
    called it would continue."""
    import os
    import signal

    signum = signal.Signals[name]
    signal.signal(signum, signal.SIG_DFL)
    signal.raise_signal(signum)
    # This is only reached if the signal is blocked, and in process 1. A normal exit of Python would
    # try to write the rest of the output again.
    os._exit(128 + signum)
