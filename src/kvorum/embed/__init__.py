"""Runs members inside a Python program. Any etcd client can connect to them.

::

    async with embed.Member(embed.config(data_dir="data")) as member:
        ...  # in a program with an event loop

    with embed.run(data_dir="data", listen_client_urls="http://127.0.0.1:0") as member:
        print(member.client_url)  # in any other program; port 0 picks a free port

    member = embed.start(data_dir="data")  # without a with block; stop it with member.stop()

    async with embed.Cluster(3) as cluster:
        ...  # for tests: three members, whose data is deleted at the end

    with embed.join("10.0.0.1, 10.0.0.2, 10.0.0.3", secret=secret, data_dir="data") as db:
        ...  # the copies of this program form a cluster

`config` accepts etcd's settings, which are named like the flags, with underscores. `log_to` sends
the members' logs to Python's ``logging``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum.common.config import ServerConfig
from kvorum.common.config import make_config as config
from kvorum.embed.blocking import BackgroundMember, run, start
from kvorum.embed.cluster import Cluster
from kvorum.embed.logs import log_to
from kvorum.embed.member import Member

if TYPE_CHECKING:
    from kvorum.embed.joined import join, join_async
else:

    def __getattr__(name):
        # Every start of a member imports this package, but does not need these functions.
        if name not in ("join", "join_async"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from kvorum.embed import joined

        return getattr(joined, name)


__all__ = [
    "BackgroundMember",
    "Cluster",
    "Member",
    "ServerConfig",
    "config",
    "join",
    "join_async",
    "log_to",
    "run",
    "start",
]
