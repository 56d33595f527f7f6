"""The entry points of the three commands, which first check that the server can run."""

from __future__ import annotations

import gc
import sys
from typing import Final

from kvorum.server_install_check import require_server_installed

_CTL_GC_THRESHOLD: Final = 200_000
"""In kvorumctl, the garbage collector only runs after this number of new objects. Most commands
finish before, and their imports take less time without it."""


def kvorum() -> int:
    _exit_if_server_not_installed()
    from kvorum._cli.server.main import main

    return main()


def kvorumctl() -> int:
    gc.set_threshold(_CTL_GC_THRESHOLD)
    _exit_if_server_not_installed()
    from kvorum._cli.framework.deferred_imports import (
        defer_annotations,
        defer_modules,
        defer_package,
        defer_protobuf_helpers,
    )

    defer_annotations()
    defer_modules("array", "base64", "logging", "random", "selectors", "shlex")
    defer_package("hpack", "huffman_table")
    defer_protobuf_helpers()
    from kvorum._cli.ctl.main import run_and_exit

    run_and_exit()


def kvorumutl() -> int:
    _exit_if_server_not_installed()
    from kvorum._cli.framework.deferred_imports import (
        defer_annotations,
        defer_modules,
        defer_protobuf_helpers,
    )

    defer_annotations()
    defer_modules("hashlib", "inspect", "random", "shlex", "socket", "traceback")
    if sys.argv[1:2] == ["snapshot"]:  # others may load uvloop, which imports asyncio's modules
        defer_modules("asyncio")
    defer_protobuf_helpers()
    from kvorum._cli.utl.main import main

    code = main()
    gc.freeze()  # otherwise, Python would search all objects for cycles several times as it exits
    return code


def _exit_if_server_not_installed() -> None:
    try:
        require_server_installed("This command")
    except ImportError as error:
        sys.exit(str(error))
