"""Fixtures to test software that use etcd, and checkers for the responses of a cluster.

In pytest, the fixtures ``kvorum`` and ``kvorum_cluster`` are available as soon as
the server is installed. They give each test a new `Member`, or a `Cluster` of three.
Without pytest, use a `Factory`::

    with Factory() as factory, factory.member() as member:
        print(member.endpoint)

`linearizability` checks the responses that clients received, and `watch_guarantees` the events that
watches received. Both work on histories, which consist of the types in `history`.
"""

from __future__ import annotations

from kvorum.testing.fork_server_client import MemberError
from kvorum.testing.members import Cluster, Factory, Member

__all__ = ["Cluster", "Factory", "Member", "MemberError"]
