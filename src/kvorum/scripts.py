"""The entry points of the three commands.

They are installed with the client, although the commands are part of the server. That way they can
say how to install it, and ``pipx install 'kvorum[server]'`` finds them.
"""

from __future__ import annotations

import sys

from kvorum.installed import require_server


def kvorum() -> int:
    _exit_without_server()
    from kvorum.commands.cli.server import main

    return main()


def kvorumctl() -> int:
    _exit_without_server()
    from kvorum.commands.tools.ctl.main import start

    start()


def kvorumutl() -> int:
    _exit_without_server()
    from kvorum.commands.tools.utl.main import main

    return main()


def _exit_without_server() -> None:
    try:
        require_server("This command")
    except ImportError as error:
        sys.exit(str(error))
