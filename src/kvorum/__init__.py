"""Kvorum: an etcd-compatible key-value store with a server and a client.

You can import all names of ``kvorum.client`` from here. ``kvorum.embed`` runs a member inside your
program. Both are loaded when you first use them, so that the command line starts quickly.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum.compiled import choose
from kvorum.version import VERSION as __version__

# This must come before any other import from this package, because it selects the compiled or the
# plain modules.
choose()

if TYPE_CHECKING:  # type checkers see the names, and no __getattr__ that would accept any other
    from kvorum import client, embed
    from kvorum.client import *  # noqa: F403
else:

    def __getattr__(name):
        from importlib import import_module

        if name in ("client", "embed"):
            return import_module(f"kvorum.{name}")
        if name not in __all__:  # Python then looks for a submodule
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("kvorum.client"), name)


__all__ = [  # noqa: F405
    "Access",
    "Announcement",
    "AsyncAnnouncement",
    "AsyncAuth",
    "AsyncClient",
    "AsyncCluster",
    "AsyncHeld",
    "AsyncMirror",
    "AsyncMutex",
    "AsyncTransaction",
    "AsyncWatch",
    "Auth",
    "Busy",
    "Change",
    "Client",
    "Cluster",
    "Committed",
    "Compacted",
    "Condition",
    "Data",
    "Delete",
    "Denied",
    "Entry",
    "Error",
    "Field",
    "Full",
    "Get",
    "Guard",
    "Held",
    "Key",
    "Lease",
    "Lock",
    "Lost",
    "Member",
    "Mirror",
    "Mutex",
    "OutcomeUnknown",
    "Permission",
    "Put",
    "Refused",
    "Stale",
    "Status",
    "Step",
    "Transaction",
    "Unavailable",
    "Unfit",
    "Watch",
    "__version__",
    "client",
    "embed",
]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
