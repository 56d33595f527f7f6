"""Fixtures to test software that uses etcd, and checkers for the responses of a cluster.

In pytest, the fixtures ``kvorum`` and ``kvorum_cluster`` are available as soon as
the extra ``server`` is installed. They give each test a new `Member`, or a `Cluster` of three.
Without pytest, use a `Factory`::

    with Factory() as factory, factory.member() as member:
        print(member.endpoint)

`linearizability` checks the responses that clients received, and `watch_guarantees` the events that
watches received. Both work on histories, which consist of the types in `history`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum.server_install_check import require_server_installed

if TYPE_CHECKING:
    from kvorum.testing.fork_server_client import MemberError
    from kvorum.testing.members import Cluster, Factory, Member
else:
    # These classes need the server's libraries, but pytest imports this package even without them.
    def __getattr__(name):
        if name not in __all__:  # Python then looks for a submodule
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        require_server_installed(__name__)
        from kvorum.testing import members

        return getattr(members, name)

    def __dir__():
        return sorted({*globals(), *__all__})


__all__ = ["Cluster", "Factory", "Member", "MemberError"]
