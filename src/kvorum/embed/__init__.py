"""Runs members inside a Python application. Any etcd client can connect to them.

::

    async with embed.Member(embed.config(data_dir="data")) as member:
        ...  # in an application with an event loop

    with embed.run(data_dir="data") as member:
        print(member.client_url)  # in any other application

    member = embed.start(data_dir="data")  # without a with block; stop it with member.stop()

    db = embed.local("data")  # all processes with this directory share a store

    with embed.join("10.0.0.1, 10.0.0.2, 10.0.0.3", secret=secret, data_dir="data") as db:
        ...  # the instances of this application form a cluster

`config` accepts etcd's settings, which are named like the flags, with underscores. `log_to` sends
the members' logs to Python's ``logging``. ``data_dir`` is ``default.etcd`` by default, and is
locked while the member runs. Relative paths are resolved once, so the application can change its
working directory afterwards.

A member of `run`, `start` or `Member` serves clients on a Unix socket that only your user can open,
unless you pass ``listen_client_urls=``. It opens no port for other members, and refuses to add any,
unless you pass ``listen_peer_urls=``, ``initial_advertise_peer_urls=``, ``initial_cluster=`` or
discovery settings. To grow it into a cluster later, start it with ``listen_peer_urls``, and set the
same URL with ``kvorumctl member update``.

All of this needs the ``server`` extra. Without it, using any name of this module raises
ImportError.

This package is only the application's side. The members themselves are in `kvorum._hosting`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvorum._hosting.assembly.background_member import BackgroundMember, run, start
    from kvorum._hosting.assembly.member import Member
    from kvorum._hosting.assembly.member_config import config
    from kvorum._member.config import ServerConfig
    from kvorum.embed.api import (
        AsyncInstanceClient,
        InstanceClient,
        join,
        join_async,
        local,
        local_async,
    )
    from kvorum.embed.logging_bridge import log_to
else:
    # Names are imported at their first use. An application that calls `join` does not need the
    # server, which takes three times as long to import as the client, and a member does not need
    # `join`.
    _LAZY_EXPORTS = {
        "AsyncInstanceClient": "embed.api",
        "BackgroundMember": "_hosting.assembly.background_member",
        "InstanceClient": "embed.api",
        "Member": "_hosting.assembly.member",
        "ServerConfig": "_member.config",
        "config": "_hosting.assembly.member_config",
        "join": "embed.api",
        "join_async": "embed.api",
        "local": "embed.api",
        "local_async": "embed.api",
        "log_to": "embed.logging_bridge",
        "run": "_hosting.assembly.background_member",
        "start": "_hosting.assembly.background_member",
    }

    def __getattr__(name):
        from importlib import import_module

        from kvorum.server_install_check import require_server_installed

        if name not in _LAZY_EXPORTS:  # Python then looks for a submodule
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        require_server_installed(f"kvorum.embed.{name}")
        module = import_module(f"kvorum.{_LAZY_EXPORTS[name]}")
        value = globals()[name] = getattr(module, name)
        return value

    def __dir__():
        return sorted({*globals(), *__all__})


__all__ = [
    "AsyncInstanceClient",
    "BackgroundMember",
    "InstanceClient",
    "Member",
    "ServerConfig",
    "config",
    "join",
    "join_async",
    "local",
    "local_async",
    "log_to",
    "run",
    "start",
]
