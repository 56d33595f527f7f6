"""The entry points of the three commands, which first check that the server can run."""

from __future__ import annotations

import sys

from kvorum.server_install_check import require_server_installed


def kvorum() -> int:
    _exit_if_server_not_installed()
    from kvorum.cli.server.main import main

    return main()


def kvorumctl() -> int:
    _exit_if_server_not_installed()
    from kvorum.cli.framework.deferred_imports import defer_modules, defer_package

    defer_modules("array", "base64", "calendar", "logging", "random", "selectors", "shlex")
    defer_package("hpack")
    from kvorum.cli.ctl.main import run_and_exit

    run_and_exit()


def kvorumutl() -> int:
    _exit_if_server_not_installed()
    from kvorum.cli.framework.deferred_imports import defer_modules

    defer_modules("calendar", "hashlib", "socket", "traceback")
    from kvorum.cli.utl.main import main

    return main()


def _exit_if_server_not_installed() -> None:
    try:
        require_server_installed("This command")
    except ImportError as error:
        sys.exit(str(error))
