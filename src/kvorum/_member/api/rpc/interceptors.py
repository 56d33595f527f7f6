"""Reject calls that a member cannot serve in its current state. In etcd, interceptors do this.

A learner serves only methods that do not need consensus. Calls that require a leader (metadata
``hasleader: true``) are rejected while there is none, and streams with this requirement end after
three election timeouts without a leader. While authentication is enabled, `auth_interceptor` also
checks each call. A member whose data may be wrong or stale serves no keys, leases or locks.

Normally, none of this adds any overhead to calls, because the handlers of methods are replaced when
the state changes.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvorum._common import errors
from kvorum._member.api.method_table import METHODS, MethodLearnerSupport
from kvorum._member.api.rpc.auth_interceptor import AuthInterceptor, Handler
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import send_error
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import GrpcMethod, ServerCall
from kvorum._wire.pb import etcdserverpb as pb

REQUIRE_LEADER_METADATA: Final = ("hasleader", "true")
MAX_LEADERLESS_TIMEOUTS: Final = 3
"""Number of election timeouts without a leader after which streams that require one are ended."""
DATA_METHOD_PREFIXES: Final = (
    "/etcdserverpb.KV/",
    "/etcdserverpb.Watch/",
    "/etcdserverpb.Lease/",
    "/v3lockpb.",
    "/v3electionpb.",
)
"""The methods that `DataHealth.rejection_error` applies to. Operators still need the others."""


class InterceptorChain:
    """Wraps the handlers of ``methods`` as the state requires. It is notified of new leaders, and
    learns from applied entries whether this member is a learner and whether authentication is
    enabled."""

    def __init__(self, server: Server, methods: Mapping[str, GrpcMethod]) -> None:
        self._server = server
        self._methods = methods
        self._auth = AuthInterceptor(server)
        self._base_handlers = {path: method.handler for path, method in methods.items()}
        self._require_leader_streams: set[ServerCall] = set()
        self._leaderless_timeouts = 0
        for path, method in methods.items():
            if method.streaming:
                self._base_handlers[path] = self._wrap_with_stream_tracking(method.handler)

    def start(self) -> None:
        """Subscribe to changes of the member's state."""
        self._server.events.leader_listeners.append(self.update_handlers)
        self._server.health.listeners.append(self._on_repair_state_change)
        self._server.events.feed.subscribe_to_non_kv_changes(self)
        self.update_handlers()
        interval = self._server.config.election_timeout / 1000
        self._server.tasks.call_every(interval, self._check_leader)

    def on_applied(self, batch: AppliedBatch) -> None:
        if batch.member_changes or batch.auth_toggled:
            self.update_handlers()

    def reload_state(self) -> None:
        self.update_handlers()

    def _on_repair_state_change(self) -> None:
        self.update_handlers()
        if self._server.health.rejection_error is not None:
            self._server.state.hub.abort_all_streams()  # so that clients move to another member

    def update_handlers(self) -> None:
        """Set the handler of each method as the current state requires."""
        auth_enabled = self._server.state.auth.enabled
        is_learner = self._server.state.cluster.is_learner()
        leaderless = not self._server.consensus.raft.leader
        error = self._server.health.rejection_error
        for path, method in self._methods.items():
            handler = self._base_handlers[path]
            if error is not None and path.startswith(DATA_METHOD_PREFIXES):
                handler = partial(_reject_call, error)
            # The last wrapper runs first. As in etcd, a learner rejects calls before the caller is
            # checked.
            if auth_enabled:
                handler = self._auth.wrap_handler(METHODS[path], handler)
            if leaderless:
                handler = _wrap_with_no_leader_rejection(handler)
            learner_policy = METHODS[path].learners
            if is_learner and learner_policy is MethodLearnerSupport.SERIALIZABLE:
                handler = _wrap_serializable_only(handler)
            elif is_learner and learner_policy is MethodLearnerSupport.NO:
                handler = partial(_reject_call, errors.NotSupportedForLearner)
            method.handler = handler

    # Streams that end without a leader

    def _wrap_with_stream_tracking(self, handler: Handler) -> Handler:
        def track_stream(call: ServerCall) -> None:
            if REQUIRE_LEADER_METADATA in call.metadata:
                self._require_leader_streams.add(call)
            handler(call)

        return track_stream

    def _check_leader(self) -> None:
        self._require_leader_streams = {
            call for call in self._require_leader_streams if not call.done
        }
        # A single check without a leader means an election. Only several in a row mean that there
        # is no majority.
        self._leaderless_timeouts = (
            0 if self._server.consensus.raft.leader else self._leaderless_timeouts + 1
        )
        if self._leaderless_timeouts < MAX_LEADERLESS_TIMEOUTS:
            return
        streams, self._require_leader_streams = self._require_leader_streams, set()
        for call in streams:
            send_error(call, errors.NoLeader)
            # `send_error` informs the client, but not the handler, which would keep running, for
            # example with its watches.
            if call.on_cancel is not None:
                call.on_cancel()


def _reject_call(error: type[errors.EtcdError], call: ServerCall, *message: bytes) -> None:
    send_error(call, error)


def _wrap_with_no_leader_rejection(handler: Handler) -> Handler:
    """Wrap a handler so that calls that require a leader are rejected."""

    def reject_if_leader_required(call: ServerCall, *message: bytes) -> None:
        if REQUIRE_LEADER_METADATA in call.metadata:
            send_error(call, errors.NoLeader)
        else:
            handler(call, *message)

    return reject_if_leader_required


def _wrap_serializable_only(handler: Handler) -> Handler:
    """Wrap the handler of Range so that a learner serves only serializable requests."""

    def reject_if_linearizable(call: ServerCall, message: bytes) -> None:
        try:
            serializable = pb.RangeRequest.FromString(message).serializable
        except DecodeError:
            # The handler will report what is wrong with the request.
            serializable = True
        if serializable:
            handler(call, message)
        else:
            send_error(call, errors.NotSupportedForLearner)

    return reject_if_linearizable
