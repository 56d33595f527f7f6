"""Run the steps of a differential test on one server and collect its responses."""

from __future__ import annotations

import queue
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from harness.grpc_client import (
    COMPACT,
    KEEP_ALIVE_PATH,
    LEASE_GRANT,
    LEASE_REVOKE,
    METHODS_BY_PATH,
    PUT,
    RANGE,
    GrpcClient,
    RpcFailedError,
    RpcResult,
)
from harness.member_process import MemberProcess
from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.differential.steps import RequestStep, StepKind
from tests.interop.differential.watch_checker import (
    FullHistoryWatchSession,
    HistoryEvent,
    WatchSession,
    WatchViolationError,
)

KEEP_ALIVE_TIMEOUT_SECONDS = 15.0
# These status codes mean that the server did not respond, so the run cannot continue.
_FATAL_STATUS_CODES = {"DEADLINE_EXCEEDED", "UNAVAILABLE"}


class KeepAliveStream:
    """A lease keep-alive stream that handles one request at a time and reopens after an error."""

    def __init__(self, client: GrpcClient) -> None:
        self._client = client
        self._replies: queue.SimpleQueue[RpcResult] = queue.SimpleQueue()
        self._open_stream()

    def _open_stream(self) -> None:
        self._stream = self._client.open_stream(KEEP_ALIVE_PATH)
        self._stream.start(lambda body: self._replies.put(RpcResult(body)), self._replies.put)

    def send_and_receive(self, request: bytes) -> RpcResult:
        self._stream.send(request)
        reply = self._replies.get(timeout=KEEP_ALIVE_TIMEOUT_SECONDS)
        if not reply.ok:
            self._open_stream()
        return reply

    def close(self) -> None:
        self._stream.close()


class ServerStepRunner:
    """Runs steps on one server in order, and keeps track of that server's watch sessions.

    Tests can inject faults with ``calls``, which replaces the function that sends unary requests.
    """

    def __init__(
        self,
        member: MemberProcess,
        *,
        calls: Callable[[GrpcClient, RequestStep], RpcResult] | None = None,
    ) -> None:
        self.member = member
        self.revision = 1
        self.compacted = 0
        self.fault: RpcResult | None = None
        self.closed_sessions: list[WatchSession] = []
        self._transport = calls or _send_unary_request
        self._connect([])

    def _connect(self, history: list[HistoryEvent]) -> None:
        self.client = GrpcClient(self.member.endpoint).wait_connected()
        self.history_session = FullHistoryWatchSession(self.client, history)
        self.sessions: dict[int, WatchSession] = {}
        self.keep_alive_stream = KeepAliveStream(self.client)

    @property
    def all_sessions(self) -> list[WatchSession]:
        """All watch streams that have been opened so far. The order is the same for both
        servers."""
        return [self.history_session, *self.closed_sessions, *self.sessions.values()]

    def run_steps(self, steps: Sequence[RequestStep]) -> list[RpcResult]:
        return [self.run_step(step) for step in steps]

    def run_step(self, step: RequestStep) -> RpcResult:
        """Run a step and return the reply.

        If the server violates a guarantee, the current step and all later steps return the code
        FAULT.
        """
        if self.fault is None:
            try:
                return self._STEP_HANDLERS[step.kind](self, step)
            except (WatchViolationError, queue.Empty, RpcFailedError) as error:
                self.fault = RpcResult(b"", "FAULT", f"{type(error).__name__} {error}")
        return self.fault

    def _run_unary_call(self, step: RequestStep) -> RpcResult:
        if step.path == COMPACT.path:
            # Let the watches catch up first, or the compaction might cancel a slow one.
            self.wait_for_watch_events()
        reply = self._transport(self.client, step)
        if reply.code in _FATAL_STATUS_CODES:
            self.fault = RpcResult(b"", "FAULT", f"{reply.code}: {reply.details}")
        self._update_revisions(step, reply)
        return reply

    def _update_revisions(self, step: RequestStep, reply: RpcResult) -> None:
        rpc = METHODS_BY_PATH.get(step.path)
        if rpc is None or not reply.ok:
            return
        self.revision = max(self.revision, rpc.response.FromString(reply.body).header.revision)
        if rpc is COMPACT:
            self.compacted = max(self.compacted, step.parse_request().revision)

    def get_watch_session(self, stream_id: int) -> WatchSession:
        session = self.sessions.get(stream_id)
        if session is None or session.end_status is not None:
            self._close_watch_session(stream_id)
            session = self.sessions[stream_id] = self.open_watch_session()
        return session

    def open_watch_session(self) -> WatchSession:
        return WatchSession(self.client)

    def _close_watch_session(self, stream_id: int) -> None:
        session = self.sessions.pop(stream_id, None)
        if session is not None:
            session.close()
            self.closed_sessions.append(session)

    def _create_watch(self, step: RequestStep) -> RpcResult:
        return self.get_watch_session(step.stream).create_watch(
            step.parse_request(), self.compacted
        )

    def _cancel_watch(self, step: RequestStep) -> RpcResult:
        session = self.get_watch_session(step.stream)
        if step.watch_id in session.by_id:
            self._wait_for_history()
            session.wait_for_expected_events(self.history_session.history, step.watch_id)
        return session.cancel_watch(step.parse_request())

    def _request_watch_progress(self, step: RequestStep) -> RpcResult:
        self.get_watch_session(step.stream).send(step.parse_request())
        return RpcResult(b"")

    def _send_raw_watch_request(self, step: RequestStep) -> RpcResult:
        session = self.get_watch_session(step.stream)
        self._wait_for_history()
        session.wait_for_expected_events(self.history_session.history)
        return session.send_raw(step.request)

    def _close_watch_stream(self, step: RequestStep) -> RpcResult:
        if step.stream in self.sessions:
            self._wait_for_history()
            self.sessions[step.stream].wait_for_expected_events(self.history_session.history)
            self._close_watch_session(step.stream)
        return RpcResult(b"")

    def _send_keep_alive(self, step: RequestStep) -> RpcResult:
        return self.keep_alive_stream.send_and_receive(step.request)

    def _grant_and_revoke_lease(self, step: RequestStep) -> RpcResult:
        """Grant a lease and revoke it.

        If the server chose the lease ID, the returned reply keeps only the ID's sign, because each
        server chooses a different ID.
        """
        granted = self.client.call_raw(LEASE_GRANT.path, step.request)
        if not granted.ok:
            return granted
        lease = pb.LeaseGrantResponse.FromString(granted.body)
        self.client.call(LEASE_REVOKE, ID=lease.ID)
        if step.parse_request().ID == 0:
            lease.ID = 1 if lease.ID > 0 else -1
        return RpcResult(lease.SerializeToString())

    def _grant_lease_and_wait_for_expiry(self, step: RequestStep) -> RpcResult:
        """Attach keys to a short-lived lease, and wait until it expires and the keys are
        deleted."""
        grant = step.parse_request()
        self.client.call(LEASE_GRANT, TTL=grant.TTL, ID=grant.ID)
        for name in (b"c", b"a", b"b"):
            key = b"expire/%d/%s" % (grant.ID, name)
            put = self.client.call(PUT, key=key, value=name, lease=grant.ID)
        self.revision = put.header.revision + 1
        self._wait_for_history()
        return RpcResult(b"")

    def _run_watch_barrier(self, step: RequestStep) -> RpcResult:
        self.wait_for_watch_events()
        return RpcResult(b"")

    def wait_for_watch_events(self) -> None:
        """Wait until every open watch has received all events up to the current revision."""
        self._wait_for_history()
        for session in list(self.sessions.values()):
            if session.end_status is None:
                session.wait_for_expected_events(self.history_session.history)

    def _wait_for_history(self) -> None:
        self.history_session.wait_for_revision(self.revision)

    _STEP_HANDLERS: ClassVar[
        dict[StepKind, Callable[[ServerStepRunner, RequestStep], RpcResult]]
    ] = {
        StepKind.CALL: _run_unary_call,
        StepKind.WATCH_CREATE: _create_watch,
        StepKind.WATCH_CANCEL: _cancel_watch,
        StepKind.WATCH_PROGRESS: _request_watch_progress,
        StepKind.WATCH_RAW: _send_raw_watch_request,
        StepKind.WATCH_CLOSE: _close_watch_stream,
        StepKind.KEEP_ALIVE: _send_keep_alive,
        StepKind.GRANT_REVOKE: _grant_and_revoke_lease,
        StepKind.EXPIRE: _grant_lease_and_wait_for_expiry,
        StepKind.BARRIER: _run_watch_barrier,
    }

    def get_all_keys(self) -> Any:
        """Read all live keys, for the generator's model and for the final checks."""
        return self.client.call(RANGE, key=b"\0", range_end=b"\0")

    def restart(self) -> None:
        """Close all watches and restart the server cleanly with the same data directory."""
        self.wait_for_watch_events()
        history = self.history_session.history
        for stream_id in list(self.sessions):
            self._close_watch_session(stream_id)
        self.history_session.close()
        self.closed_sessions.append(self.history_session)
        self.close()
        self.member.stop()
        self.member.start()
        self._connect(history)

    def close(self) -> None:
        for session in self.all_sessions:
            session.close()
        self.keep_alive_stream.close()
        self.client.close()


def _send_unary_request(client: GrpcClient, step: RequestStep) -> RpcResult:
    return client.call_raw(step.path, step.request)
