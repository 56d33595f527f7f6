"""Kvorum: an etcd-compatible key-value store with a server and a client.

You can import the commonly used names of ``kvorum.client`` from here. ``kvorum.embed`` runs a
member inside your application. Both are loaded when you first use them, so that the command line
starts quickly. The other public packages are ``kvorum.recipes``, ``kvorum.integrations`` and
``kvorum.testing``. Packages whose names start with an underscore can change in any release.

The rest of this text lists what differs from CPython 3.11 on Linux and x86-64.

Other versions of Python:

- The client also works on the free-threaded build of 3.14, where protobuf is slower.
- On 3.15, some of the server's dependencies have no wheels yet, so installing it needs a C
  compiler. Install libyaml's headers too, or a configuration file cannot use tabs as separators.

Windows, where only the client runs:

- ``unix://`` addresses are not supported.
- The modules are never compiled, so a ``get`` takes about 40% more CPU time.
- Ctrl-C can take up to a second to interrupt the blocking client.
- A backup gets the permissions of its directory. Elsewhere, only its owner can read it.
- OpenSSL must be able to read your certificates and keys as they are. On Linux, Kvorum repairs
  unusually formatted PEM files.

On any system, the client may need the ``cryptography`` package to accept a server's certificate
that has the same subject as its CA.

ARM, which has only been emulated, so bugs that depend on its memory ordering would not have shown:

- The database uses the kernel's page size, up to 32 KB, and rounds a value of more than half a page
  up to whole pages. The same data can therefore use more of the quota on one member than another.
- x86 and ARM members can share a cluster. If their page sizes differ, they exchange snapshots in
  etcd's format, which is slower.
- With 512 GB of address space, as on a Raspberry Pi, keep the database below 32 GB, because the
  sidecar's memory map does not grow.

macOS, where the server is for development and tests:

- Writes are slower, because ``F_FULLFSYNC`` flushes the drive's cache. If you do not need the data
  after a power failure, pass ``--unsafe-no-fsync``, as the pytest fixtures do.
- ``--memory-mlock`` and ``kvorum service install`` fail, and most process metrics are zero.
- Secrets on the command line stay visible in ``ps``, as they do under ``qemu-user``. Use
  environment variables instead.
- The sidecar has no memory limit, and outlives a killed member if it is stuck. A worker process
  that hangs is not detected.
- Disk space for the log is not reserved, and neither are a stopped test member's ports.
- An embedded member shares your application's limit of 256 open files. For more than about a
  hundred connections, raise it with ``ulimit -n``. The ``kvorum`` command raises its own limit.
- Only 127.0.0.1 exists by default, so give the members of a local cluster different ports. The path
  of a Unix socket can have at most 103 bytes.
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
