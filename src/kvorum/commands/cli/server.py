"""The program ``kvorum``. It handles --version and invalid calls before it imports the server,
because test tools ask each member for its version."""

from __future__ import annotations

import signal
import sys

from kvorum.common import stdio

_HAS_ASSERTIONS = __debug__


def main(argv: list[str] | None = None) -> int:
    """Run the program with these arguments, which do not include its name. Return the exit code.

    If a signal stops the server, this does not return: the signal also terminates the process.
    """
    stdio.open_closed()
    # Until a member starts, there is nothing to close. Python's handlers would print a traceback
    # after Ctrl-C, or if the reader of the output has exited.
    for number in (signal.SIGPIPE, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)
    args = sys.argv[1:] if argv is None else argv
    if args[:1] == ["help"]:
        args = ["--help"]
    if args in (["--version"], ["-version"]):
        from kvorum.common.buildinfo import version_text

        sys.stdout.write(version_text())
        return 0
    if not _HAS_ASSERTIONS:
        reason = "will not run under python -O, which removes the assertions that protect the data"
        sys.stderr.write(f"kvorum: {reason}\n")
        return 1
    if args[:1] in (["gateway"], ["grpc-proxy"]):
        from kvorum.commands.cli.proxies import main as proxies

        return proxies(args)
    if args[:1] == ["service"]:
        from kvorum.commands.cli.service import main as service

        return service(args[1:])
    from kvorum.common.fast_imports import without_collector
    from kvorum.common.masking import hide_from_process_list

    hide_from_process_list(args)  # do this before the slow part of the start

    with without_collector():
        from kvorum.commands.cli.start import start, start_up

    return start_up(args[1:]) if args[:1] == ["up"] else start(args)


if __name__ == "__main__":
    sys.exit(main())
