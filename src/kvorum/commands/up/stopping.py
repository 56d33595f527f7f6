"""Reports why a member has stopped, or cannot start. The modules for this load only on failure."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kvorum.commands.up.errors import Trouble
from kvorum.common.config import ServerConfig
from kvorum.common.net.urls import URL
from kvorum.member.ipc.lastwords import LastWords


def described(words: LastWords) -> str:
    """Return the reason and the advice, for the terminal."""
    from kvorum.sidecar.insight.lastwords import as_message
    from kvorum.sidecar.insight.rules.stopped import what_to_do, why

    said = as_message(words)
    return f"The member stopped because {why(said)}: {words.error}\n{what_to_do(said)}"


@contextmanager
def leaving_words(config: ServerConfig, url: URL) -> Iterator[None]:
    """Leave the member's last words if the ``with`` block finds that it cannot listen on a URL."""
    try:
        yield
    except Trouble as trouble:
        if isinstance(reason := trouble.__context__, OSError):
            from kvorum.embed.farewell import Farewell
            from kvorum.member.server.errors import CannotListen

            error = CannotListen(url, reason)
            error.__cause__ = reason
            Farewell(config).leave(error)
        raise
