"""Kvorum: an etcd-compatible key-value store with a server and a client.

You can import the commonly used names of ``kvorum.client`` from here. ``kvorum.embed`` runs a
member inside your application. Both are loaded when you first use them, so that the command line
starts quickly.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum.compiled_modules import select_compiled_or_source
from kvorum.version import VERSION as __version__

# This must come before any other import from this package, because it selects the compiled or the
# interpreted modules.
select_compiled_or_source()

if TYPE_CHECKING:  # type checkers see the names, and no __getattr__ that would accept any other
    from kvorum import client, embed
    from kvorum.client import (
        AccessDenied,
        AsyncClient,
        AsyncLeadership,
        AsyncMirror,
        AsyncTransaction,
        AsyncWatch,
        Client,
        Compacted,
        Condition,
        Delete,
        Entry,
        Error,
        Get,
        InvalidRequest,
        InvalidValue,
        Key,
        Leadership,
        Lease,
        LeaseLost,
        Lock,
        Mirror,
        OutcomeUnknown,
        Put,
        QuotaExceeded,
        RateLimited,
        Restored,
        StaleMirror,
        Transaction,
        Unavailable,
        WaitTimeout,
        Watch,
        WatchEvent,
    )
else:

    def __getattr__(name):
        from importlib import import_module

        if name in ("client", "embed"):
            return import_module(f"kvorum.{name}")
        if name not in __all__:  # Python then looks for a submodule
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("kvorum.client"), name)


__all__ = [
    "AccessDenied",
    "AsyncClient",
    "AsyncLeadership",
    "AsyncMirror",
    "AsyncTransaction",
    "AsyncWatch",
    "Client",
    "Compacted",
    "Condition",
    "Delete",
    "Entry",
    "Error",
    "Get",
    "InvalidRequest",
    "InvalidValue",
    "Key",
    "Leadership",
    "Lease",
    "LeaseLost",
    "Lock",
    "Mirror",
    "OutcomeUnknown",
    "Put",
    "QuotaExceeded",
    "RateLimited",
    "Restored",
    "StaleMirror",
    "Transaction",
    "Unavailable",
    "WaitTimeout",
    "Watch",
    "WatchEvent",
    "__version__",
    "client",
    "embed",
]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
