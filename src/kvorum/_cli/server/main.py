"""The program ``kvorum``. It handles --version and invalid calls before it imports the server,
because test tools ask each member for its version."""

from __future__ import annotations

import os
import signal
import sys

from kvorum._common import stdio

COMMANDS = ("up", "service", "gateway", "grpc-proxy")
_HAS_ASSERTIONS = __debug__


def main(argv: list[str] | None = None) -> int:
    """Run the program with these arguments, which do not include its name. Return the exit code.

    If a signal stops the server, this does not return: the signal also terminates the process.
    """
    stdio.reopen_closed_stdio()
    # Until a member starts, there is nothing to close. Python's handlers would print a traceback
    # after Ctrl-C, or if the reader of the output has exited.
    for signum in (signal.SIGPIPE, signal.SIGINT):
        signal.signal(signum, signal.SIG_DFL)
    args = sys.argv[1:] if argv is None else argv
    if args == ["help"]:
        from kvorum._member.config.help_text import SHORT_HELP

        sys.stdout.write(SHORT_HELP)
        return 0
    if args[:1] == ["help"]:
        args = [*args[1:], "--help"] if args[1] in COMMANDS else ["--help"]
    if args in (["--version"], ["-version"]):
        from kvorum._common.buildinfo import format_version_output

        sys.stdout.write(format_version_output())
        return 0
    if not _HAS_ASSERTIONS:
        reason = "will not run under python -O, which removes the assertions that protect the data"
        sys.stderr.write(f"kvorum: {reason}\n")
        return 1
    from kvorum._common.interpreter import PROTOBUF_IMPLEMENTATION_VARIABLE

    os.environ.pop(PROTOBUF_IMPLEMENTATION_VARIABLE, None)
    if args[:1] in (["gateway"], ["grpc-proxy"]):
        from kvorum._cli.server.proxy_commands import main as proxy_main

        return proxy_main(args)
    if args[:1] == ["service"]:
        from kvorum._cli.server.systemd_install import main as service_main

        return service_main(args[1:])
    from kvorum._common.current_process import pause_gc_then_freeze
    from kvorum._common.redact import hide_secrets_from_process_list

    hide_secrets_from_process_list(args)  # do this before the slow part of the start

    with pause_gc_then_freeze():
        from kvorum._hosting.daemon.startup import start_from_args

    if args[:1] == ["up"]:
        from kvorum._cli.up.main import main as up_main

        return up_main(args[1:])
    return start_from_args(args)


if __name__ == "__main__":
    sys.exit(main())
