"""Serves LeaseKeepAlive streams.

A renewal starts when it arrives, even if earlier ones on its stream are still in progress, because
one stream often carries all leases of a process. The responses are sent in the order of the
requests.

The renewal of an expired lease therefore delays later responses until that lease has been revoked.
The leader renews a lease that it knows without waiting for earlier writes, unless the feature gate
``FastLeaseKeepAlive`` is off.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import Final

from kvorum._common import errors
from kvorum._common.errors import Code, EtcdError
from kvorum._common.fair_queue import identify_client
from kvorum._common.log import get_logger
from kvorum._common.types import LeaseID
from kvorum._member.api.rpc.unary import parse_stream_message
from kvorum._member.auth import check_authenticated
from kvorum._member.lease.lessor import (
    CheckpointResetRequiredError,
    LeaseExpiredError,
)
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.wire_encoding import encode_int64_field

MAX_QUEUED_RENEWALS: Final = 16_384
"""Number of renewals that can wait for their response, which takes about 5 MB. The busy streams
share this equally. A stream that has used its share is not read until it has its responses."""
MAX_QUEUED_SINGLE_RENEWALS: Final = 64
"""The same if the leader does not accept batches, so that each renewal needs a connection."""

lg = get_logger()


class LeaseRenewer:
    """The state that all streams of a member share."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.leases = server.leases
        self.busy_streams = 0
        """Number of streams with renewals that wait for their response."""

    @property
    def queue_size_per_stream(self) -> int:
        limit = MAX_QUEUED_RENEWALS if self.leases.uses_batches else MAX_QUEUED_SINGLE_RENEWALS
        return limit // self.busy_streams

    def try_renew_now(self, lease: LeaseID) -> int:
        """Renew a lease if this member is certainly the leader, and nothing has to be waited for.
        Return the TTL, or 0 if the lease was not renewed."""
        leases, now = self.leases, self.server.loop.time()
        if not leases.can_renew_now(now):
            return 0
        try:
            return leases.lessor.renew(lease, now)
        except (errors.LeaseNotFound, LeaseExpiredError, CheckpointResetRequiredError):
            return 0

    def check_permission(self, call: ServerCall, lease: LeaseID) -> None:
        """Raise an `EtcdError` unless the caller may write all keys that are attached to the lease
        on this member."""
        state = self.server.state
        if state.auth.enabled:
            principal = self.server.authn.authenticator.identify_caller(call)
            check_authenticated(principal)
            state.permissions.check_lease(lease, principal)


class KeepAliveStream:
    """One call of LeaseKeepAlive. It sets the callbacks of ``call``."""

    def __init__(self, renewer: LeaseRenewer, call: ServerCall) -> None:
        self._renewer = renewer
        self._server = renewer.server
        self._call = call
        self._queue: deque[tuple[LeaseID, bytes, asyncio.Future[int]]] | None = None
        """The renewals without a response: the lease, the start of the response, and the TTL. It is
        None instead of empty, because most streams are idle, and a deque takes 600 bytes."""
        self._has_ended = False
        call.on_message = self._on_message
        call.on_end = self._on_end
        call.on_writable = self._resume_if_idle

    def _on_message(self, message: bytes) -> None:
        call, renewer, state = self._call, self._renewer, self._server.state
        request = parse_stream_message(call, pb.LeaseKeepAliveRequest, message)
        if request is None:
            failures = self._server.telemetry.client.stream_failures
            failures.with_labels("receive", "lease-keepalive").value += 1
            return
        lease = LeaseID(request.ID)
        # The header is created before the renewal, so that it cannot have a revision at which the
        # lease may already be deleted.
        prefix = state.header.encode(state.store.rev) + encode_int64_field(2, lease)
        if state.auth.enabled and not self._is_permitted_now(lease):
            call.pause_reading()
            renewal = self._server.tasks.spawn_for_result(self._renew_if_permitted(lease))
            self._enqueue(lease, prefix, renewal)
        elif not (ttl := renewer.try_renew_now(lease)):
            self._enqueue(lease, prefix, renewer.leases.renew(lease, identify_client(call)))
        elif self._queue is None:
            call.send(prefix + encode_int64_field(3, ttl))
        else:
            result = self._server.loop.create_future()
            result.set_result(ttl)
            self._enqueue(lease, prefix, result)
        if call.backlog and not call.can_write(0):
            call.pause_reading()

    def _is_permitted_now(self, lease: LeaseID) -> bool:
        # As in etcd, with FastLeaseKeepAlive the permissions are checked only for keys that are
        # already attached to the lease on this member.
        leases = self._renewer.leases
        if leases.fast_keep_alive or leases.apply_waiter.is_caught_up():
            with suppress(EtcdError):
                self._renewer.check_permission(self._call, lease)
                return True
        return False

    async def _renew_if_permitted(self, lease: LeaseID) -> int:
        """Apply the committed entries first, because they may grant a permission or attach keys."""
        await self._renewer.leases.apply_waiter.wait_until_caught_up()
        self._renewer.check_permission(self._call, lease)
        return await self._renewer.leases.renew(lease, identify_client(self._call))

    def _enqueue(self, lease: LeaseID, prefix: bytes, ttl: asyncio.Future[int]) -> None:
        if self._queue is None:
            self._queue = deque()
            self._renewer.busy_streams += 1
            self._call.on_cancel = self._drop_queue
            ttl.add_done_callback(self._send_responses)
        self._queue.append((lease, prefix, ttl))
        if len(self._queue) >= self._renewer.queue_size_per_stream:
            self._call.pause_reading()

    def _send_responses(self, _: object) -> None:
        """Send the responses that are ready, and wait for the next one."""
        call, queue = self._call, self._queue
        try:
            while queue and not call.done:
                if not queue[0][2].done():
                    queue[0][2].add_done_callback(self._send_responses)
                    return
                self._send_response(*queue.popleft())
        except EtcdError as error:
            call.fail(error.code, error.message)
        except Exception as error:
            lg.warn("failed to process a request", error=str(error))
            # gRPC servers in Go use this code for errors without a status.
            call.fail(Code.UNKNOWN, str(error))
        self._drop_queue()
        self._resume_if_idle()

    def _send_response(self, lease: LeaseID, prefix: bytes, result: asyncio.Future[int]) -> None:
        if result.cancelled():
            raise errors.Stopped
        ttl = result.result()
        # The permissions are checked again, because the lease may have been unknown here.
        self._renewer.check_permission(self._call, lease)
        # As in etcd, an unknown lease is not an error. Its response has no TTL.
        self._call.send(prefix + encode_int64_field(3, ttl))

    def _drop_queue(self) -> None:
        queue, self._queue, self._call.on_cancel = self._queue, None, None
        if queue is None:
            return
        self._renewer.busy_streams -= 1
        for _, _, ttl in queue:
            # This also keeps asyncio from logging an exception that nobody has retrieved.
            ttl.cancel()

    def _on_end(self) -> None:
        self._has_ended = True
        self._resume_if_idle()

    def _resume_if_idle(self) -> None:
        call = self._call
        if self._queue is not None or call.done:
            return
        if self._has_ended:
            # As in etcd, the call ends when the client stops sending. A watch would continue.
            call.finish()
        elif not call.backlog or call.can_write(0):
            call.resume_reading()
