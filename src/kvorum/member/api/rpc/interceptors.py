"""Reject calls that a member cannot serve in its current state. In etcd, interceptors do this.

A learner serves only methods that do not need consensus. Calls that require a leader (metadata
``hasleader: true``) are rejected while there is none, and streams with this requirement end after
three election timeouts without a leader. While authentication is enabled, `auth_interceptor` also
checks each call. A member whose data may be wrong or stale serves no keys, leases or locks.

Normally, none of this adds any overhead to calls, because the handlers of methods are replaced when
the state changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.common import errors
from kvorum.common.h2.server import Call, Method
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.api.methods import METHODS, Learners
from kvorum.member.api.rpc.auth_interceptor import AuthInterceptor, Handler
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.proposer import fail
from kvorum.member.server.server import Server

REQUIRE_LEADER: Final = ("hasleader", "true")
MAX_LEADERLESS: Final = 3
"""Number of election timeouts without a leader after which streams that require one are ended."""
_NEEDING_DATA: Final = (
    "/etcdserverpb.KV/",
    "/etcdserverpb.Watch/",
    "/etcdserverpb.Lease/",
    "/v3lockpb.",
    "/v3electionpb.",
)
"""The methods that `RepairService.refusal` applies to. Operators still need the others."""


class Interceptors:
    """Wraps the handlers of ``methods`` as the state requires. It is notified of new leaders, and
    learns from applied entries whether this member is a learner and whether authentication is
    enabled."""

    def __init__(self, server: Server, methods: Mapping[str, Method]) -> None:
        self._server = server
        self._methods = methods
        self._auth = AuthInterceptor(server)
        self._open = {path: method.handler for path, method in methods.items()}
        self._streams: set[Call] = set()
        self._leaderless = 0
        self._timer: asyncio.TimerHandle | None = None
        for path, method in methods.items():
            if method.streaming:
                self._open[path] = self._noting(method.handler)

    def start(self) -> None:
        """Start following the state."""
        self._server.reactions.leader_listeners.append(self.update)
        self._server.repair.listeners.append(self._follow_refusal)
        self._server.reactions.feed.subscribe_to_news(self)
        self.update()
        self._look_later()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def applied(self, batch: Applied) -> None:
        if batch.members or batch.users_changed:
            self.update()

    def restore(self) -> None:
        self.update()

    def _follow_refusal(self) -> None:
        self.update()
        if self._server.repair.refusal is not None:
            self._server.state.hub.break_off()  # so that clients watch at another member

    def update(self) -> None:
        """Set the handler of each method as the current state requires."""
        checks_users = self._server.state.auth.enabled
        learner = self._server.state.cluster.is_learner()
        leaderless = not self._server.consensus.raft.leader
        refusal = self._server.repair.refusal
        for path, method in self._methods.items():
            handler = self._open[path]
            if refusal is not None and path.startswith(_NEEDING_DATA):
                handler = partial(_refuse, refusal)
            # The last wrapper runs first. As in etcd, a learner rejects calls before the caller is
            # checked.
            if checks_users:
                handler = self._auth.before(METHODS[path], handler)
            if leaderless:
                handler = _needing_leader(handler)
            served = METHODS[path].learners
            if learner and served is Learners.SERIALIZABLE:
                handler = _refusing_linearizable(handler)
            elif learner and served is Learners.NO:
                handler = partial(_refuse, errors.NotSupportedForLearner)
            method.handler = handler

    # Streams that end without a leader

    def _noting(self, handler: Handler) -> Handler:
        def note(call: Call) -> None:
            if REQUIRE_LEADER in call.metadata:
                self._streams.add(call)
            handler(call)

        return note

    def _look_later(self) -> None:
        seconds = self._server.config.election_timeout / 1000
        self._timer = self._server.loop.call_later(seconds, self._look)

    def _look(self) -> None:
        self._look_later()
        self._streams = {call for call in self._streams if not call.done}
        # A single check without a leader means an election. Only several in a row mean that there
        # is no majority.
        self._leaderless = 0 if self._server.consensus.raft.leader else self._leaderless + 1
        if self._leaderless < MAX_LEADERLESS:
            return
        streams, self._streams = self._streams, set()
        for call in streams:
            fail(call, errors.NoLeader)
            # `fail` informs the client, but not the handler, which would keep running, for example
            # with its watches.
            if call.on_cancel is not None:
                call.on_cancel()


def _refuse(error: type[errors.EtcdError], call: Call, *message: bytes) -> None:
    fail(call, error)


def _needing_leader(handler: Handler) -> Handler:
    """Wrap a handler so that calls that require a leader are rejected."""

    def refuse(call: Call, *message: bytes) -> None:
        if REQUIRE_LEADER in call.metadata:
            fail(call, errors.NoLeader)
        else:
            handler(call, *message)

    return refuse


def _refusing_linearizable(handler: Handler) -> Handler:
    """Wrap the handler of Range so that a learner serves only serializable requests."""

    def refuse(call: Call, message: bytes) -> None:
        try:
            serializable = pb.RangeRequest.FromString(message).serializable
        except DecodeError:
            # The handler will report what is wrong with the request.
            serializable = True
        if serializable:
            handler(call, message)
        else:
            fail(call, errors.NotSupportedForLearner)

    return refuse
