"""Sends requests: to which server, with which credentials, and within what time."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, NoReturn, TypeVar

from kvorum._common.status_codes import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import INVALID_TOKEN_MESSAGES, InvalidRequest, Unavailable
from kvorum.client.lease import Lease, make_lease_id
from kvorum.client.login import Authenticator, Token
from kvorum.client.plan import (
    KEEP_STREAM_OPEN,
    PAUSE,
    Companion,
    Endpoint,
    Plan,
    RpcAttemptStep,
    SleepStep,
)
from kvorum.client.retries import MIN_ATTEMPT_SECONDS, RetryState
from kvorum.client.rpc_methods import AUTH_STATUS, KEEP_ALIVE, MEMBER_LIST, WATCH, RpcMethod
from kvorum.client.settings import CONNECT_TIMEOUT_SECONDS, ClientSettings, parse_endpoint
from kvorum.client.timeline import Timeline, is_linearizable

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum._wire.http2.client.calls import StreamCall
    from kvorum._wire.net.urls import URL
    from kvorum.client.lease_holder import LeaseHolder
    from kvorum.client.shared_records import SharedRead, SharedRecords

M = TypeVar("M")

_MAX_ENDPOINTS: Final = 64
_MAX_UNPAUSED_SECONDS: Final = 0.001
"""Without pauses, a loop of reads from memory would starve the renewal of its own lock."""
SUPPRESS_TRACING: Final = ContextVar("SUPPRESS_TRACING", default=False)
"""Whether calls create no tracing spans. Those of background tasks would never end."""


class OpenStream(NamedTuple, Generic[M]):
    """A streaming call with its first response, and the server and token that it uses."""

    call: StreamCall
    response: M
    endpoint: Endpoint
    token: Token


class SharedConnectionState:
    """The state of all clients that share connections: the servers, the token and the newest
    revision."""

    def __init__(self, settings: ClientSettings) -> None:
        self.settings = settings
        interval, timeout = settings.keepalive
        self.limits = Limits(
            max_receive_message=settings.max_response_bytes,
            keepalive_interval=interval,
            keepalive_timeout=timeout,
            handshake_timeout=settings.connect_timeout,
        )
        """The limits of each connection."""
        self.endpoints = [Endpoint(url, is_configured=True) for url in settings.urls]
        self.timeline = Timeline()
        self.auth = Authenticator(settings)
        self.announced_keys: set[bytes] = set()
        """Keys that this client announces, and that its other calls must not write."""
        self.endpoint = self.endpoints[0]
        """The server that calls currently go to."""
        self._preferred: Endpoint | None = None
        """The server on this machine, if `set_endpoints` has named one."""
        self._cluster_id = 0
        self.fatal_reason = ""
        """Why all calls fail from now on; empty unless the cluster is known to be gone for good."""
        self.on_fatal: set[Callable[[str], object]] = set()
        """Called with that reason, in any thread."""
        self.attach: Callable[[], object] | None = None
        """If the servers belong to this application: a fork calls this to use and follow them."""
        self.get_wait_reason: Callable[[], str] | None = None
        """While this is set, the servers are unknown, so calls wait for `connect`."""
        self._shared_records: SharedRecords | None = None
        self.may_share = bool(settings.run_dir)
        """Whether keys may be in shared memory, because the server is a store on this machine."""
        self.pause_at = 0.0
        """When a read without a request must next let other tasks run, on the monotonic clock."""
        self._members_discovered = False
        self._holder = _find_lease_holder(settings)

    def forget_shared_records(self) -> None:
        """Free the memory, until the next read."""
        self._shared_records = None

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Kvorum client, or a lock or recipe that uses one, cannot be pickled or sent to"
            " another process. Create a client there, for example in the pool's initializer, and"
            " send only keys, values and tokens"
        )

    def new_lease(self, ttl: int, timeout: float, deadline: float | None) -> Plan[Lease]:
        """Return a lease for this process to request and to renew, once the server is known. The
        times are those of `call`."""
        now = monotonic()
        yield from self._wait_until_connected(now + _limit_timeout(timeout, deadline, now))
        if self._holder is not None:
            with suppress(OSError):  # the lease then ends as in a cluster
                # The member is on this machine, and does not count its sleep against the lease.
                return Lease(self._holder.take_lease_id(), ttl, 0.0, monotonic)
        return Lease(make_lease_id(), ttl, 0.0)

    @property
    def has_reached_server(self) -> bool:
        """Whether a server has ever responded. Until then, the address may simply be wrong."""
        return self.timeline.revision > 0

    @property
    def expects_server(self) -> bool:
        """Whether calls that wait through an outage should wait now."""
        return self.has_reached_server or self.attach is not None

    def fail_permanently(self, reason: str) -> None:
        """Make all calls fail, and end all leases, because the data is gone."""
        self.fatal_reason = reason
        for callback in self.on_fatal.copy():
            callback(reason)

    def read_shared(self, keys: Sequence[bytes]) -> SharedRead | None:
        """Return None if the keys need a request. Unless the transport `can_read_at_once`, use
        `plan_shared_read`."""
        records = self._shared_records or self._open_shared_records()
        return None if records is None or self.fatal_reason else records.read(keys, self.timeline)

    def plan_shared_read(self, keys: Sequence[bytes]) -> Plan[SharedRead | None]:
        if not self.may_share:
            return None
        yield from self.pause_if_due()
        return self.read_shared(keys)

    def pause_if_due(self) -> Plan[None]:
        """Call this before a read without a request."""
        if monotonic() > self.pause_at:
            yield PAUSE
            self.pause_at = monotonic() + _MAX_UNPAUSED_SECONDS

    def _open_shared_records(self) -> SharedRecords | None:
        if not self.may_share:
            return None
        if sys.platform == "linux":
            with suppress(ImportError):  # it needs one of the server's packages
                from kvorum.client.shared_records import SharedRecords

                name = os.path.basename(self.settings.urls[0].socket_path)
                path = os.path.join(self.settings.run_dir, name)
                records = self._shared_records = SharedRecords(path)
                return records
        self.may_share = False
        return None

    # --- a call ---------------------------------------------------------------------------------

    def call(
        self,
        method: RpcMethod[M],
        request: Message,
        timeout: float,
        *,
        at: Endpoint | None = None,
        leaderless: bool = False,
        deadline: float | None = None,
        companion: Companion = None,
    ) -> Plan[M]:
        """Return the response to a request, from the first server that gives one, or from the
        endpoint ``at``. With ``leaderless``, a member may respond without a leader. Raises the
        client's exceptions.

        ``deadline`` is the time on the monotonic clock at which the caller stops waiting, for
        example for a lock. Even if it has passed, each server is tried once, within
        `CONNECT_TIMEOUT_SECONDS` in all.
        """
        message = request.SerializeToString()
        timeline = self.timeline
        known_revision = timeline.revision
        plan = self._send_with_retries(
            method,
            message,
            timeout,
            at=at,
            leaderless=leaderless,
            deadline=deadline,
            companion=companion,
        )
        raw, _, _ = yield from _trace(plan, method.path)
        response: Any = method.response_type.FromString(raw)  # type: ignore[attr-defined]
        revision = response.header.revision
        if revision >= known_revision:
            timeline.record(revision)
            timeline.confirmed_at = monotonic()
        elif 0 < revision < known_revision and at is None and is_linearizable(request):
            successor = timeline.end(revision)
            if self.timeline is timeline:
                self.timeline = successor
        return response  # type: ignore[no-any-return]

    def open_stream(
        self,
        method: RpcMethod[M],
        request: Message,
        timeout: float,
        *,
        half_close: bool = False,
        deadline: float | None = None,
    ) -> Plan[OpenStream[M]]:
        """Start a streaming call, and return it with its first response, which must arrive within
        ``timeout`` seconds. You can send further requests, unless ``half_close`` is set, which only
        the async client supports."""
        message = request.SerializeToString()
        plan = self._send_with_retries(
            method,
            message,
            timeout,
            response_count=KEEP_STREAM_OPEN,
            half_close=half_close,
            deadline=deadline,
        )
        (call, raw), endpoint, token = yield from _trace(plan, method.path)
        response = method.response_type.FromString(raw)  # type: ignore[attr-defined]
        return OpenStream(call, response, endpoint, token)

    def _send_with_retries(
        self,
        method: RpcMethod[Any],
        message: bytes,
        timeout: float,
        *,
        at: Endpoint | None = None,
        leaderless: bool = False,
        response_count: int = 1,
        half_close: bool = False,
        deadline: float | None = None,
        companion: Companion = None,
    ) -> Plan[tuple[Any, Endpoint, Token]]:
        sent_at = monotonic()
        timeout = _limit_timeout(timeout, deadline, sent_at)
        ends_at = sent_at + timeout
        leaderless = leaderless or method.local
        endpoint = at or self.endpoint
        retries: RetryState | None = None  # most calls need none
        if self.get_wait_reason or self.auth.token.needs_renewal or not endpoint.is_verified:
            yield from self._wait_until_connected(ends_at)
            retries = RetryState(self, method, ends_at, at=at, deadline=deadline)
        while True:
            if self.fatal_reason:
                raise InvalidRequest(self.fatal_reason)
            if retries is not None:
                endpoint = yield from retries.prepare_attempt(leaderless=leaderless)
                sent_at = monotonic()
                timeout = max(ends_at - sent_at, 0.001)
            # A server that hangs must leave time for the others. A request that must not be sent
            # twice gets all of the time.
            if method.retryable and at is None and len(self.endpoints) > 1:
                timeout /= 2
            token = self.auth.token
            metadata = token.leaderless_metadata if leaderless else token.metadata
            if self._holder is not None:
                metadata += self._holder.metadata
            try:
                response = yield RpcAttemptStep(
                    endpoint,
                    method.path,
                    message,
                    timeout,
                    metadata,
                    response_count,
                    half_close,
                    companion,
                )
            except RpcError as error:
                failure = error
            except GeneratorExit:
                self.on_cancelled(endpoint, sent_at)
                raise
            else:
                break
            retries = retries or RetryState(self, method, ends_at, at=at, deadline=deadline)
            yield from retries.handle_failure(failure, endpoint, token, sent_at)
        if method is not KEEP_ALIVE:  # it must not be delayed, and etcd may ignore its token
            token.timeouts, endpoint.silent_seconds = 0, 0.0
            if not self._members_discovered and at is None and self.settings.discover_endpoints:
                try:
                    yield from self._discover_endpoints(endpoint, (ends_at - monotonic()) / 2)
                except BaseException:
                    if response_count == KEEP_STREAM_OPEN:
                        response[0].cancel()
                    raise
        return response, endpoint, token

    def _wait_until_connected(self, deadline: float) -> Plan[None]:
        while (get_reason := self.get_wait_reason) is not None and not self.fatal_reason:
            reason = get_reason()
            if (remaining := deadline - monotonic()) <= 0:
                raise Unavailable(reason, "UNAVAILABLE")
            yield SleepStep(min(remaining, MIN_ATTEMPT_SECONDS))

    def fetch_compact_revision(self, timeout: float) -> Plan[int]:
        """Return the revision after which the history is complete. Only watches receive it: a watch
        from the beginning gets it in its second response."""
        create = pb.WatchCreateRequest(key=b"\0", start_revision=1)
        return (yield from self.read_history(create, timeout)).compact_revision

    def read_history(self, create: pb.WatchCreateRequest, timeout: float) -> Plan[pb.WatchResponse]:
        """Return the first events of a watch, or the reason why it was cancelled."""
        message = pb.WatchRequest(create_request=create).SerializeToString()
        plan = self._send_with_retries(WATCH, message, timeout, leaderless=True, response_count=2)
        raw, _, _ = yield from _trace(plan, WATCH.path)
        return pb.WatchResponse.FromString(raw)

    # --- servers --------------------------------------------------------------------------------

    def connect(self, settings: ClientSettings) -> None:
        """Use these servers and credentials, and let calls stop waiting for them."""
        self.settings = settings
        self.set_endpoints(list(settings.urls))
        self.auth = Authenticator(settings)
        self._holder = _find_lease_holder(settings)
        self.forget_shared_records()
        self.may_share = bool(settings.run_dir)
        self.get_wait_reason = None

    def set_endpoints(self, urls: list[URL]) -> None:
        """Use these servers of the same cluster from now on, starting with the first."""
        existing = {endpoint.url: endpoint for endpoint in self.endpoints if endpoint.is_configured}
        self.endpoints = [existing.get(url) or Endpoint(url, is_configured=True) for url in urls]
        self.endpoint = self._preferred = self.endpoints[0]

    def on_endpoint_timeout(self, endpoint: Endpoint) -> None:
        """Return to the preferred server, because another one has used up a call's time. The call
        before may only have failed because of an election, and the next server may hang, too."""
        if self._preferred is not None and endpoint is not self._preferred:
            self.endpoint = self._preferred

    def on_cancelled(self, endpoint: Endpoint, sent_at: float) -> None:
        """Give up on a server once cancelled calls have waited long enough for it. If the
        application has a shorter time limit than the client, none of them ever times out."""
        now = monotonic()
        endpoint.silent_seconds += now - max(sent_at, endpoint.cancelled_at)
        endpoint.cancelled_at = now
        if endpoint.silent_seconds > CONNECT_TIMEOUT_SECONDS:
            endpoint.silent_seconds = 0.0
            endpoint.record_failure(RpcError(Code.DEADLINE_EXCEEDED, "no response in time"), now)
            self.auth.token.record_timeout()
            self.fail_over(endpoint)

    def fail_over(self, endpoint: Endpoint) -> None:
        """Move on to the next server, because this one has failed."""
        # Members may have been replaced, so the next server that responds is asked for all of them.
        self._members_discovered = False
        # If several calls fail at the same server, only the first one moves on. Otherwise, they
        # would skip the next server, which may work.
        if endpoint is self.endpoint:
            # Other calls may have removed this address from the list in the meantime.
            index = self.endpoints.index(endpoint) if endpoint in self.endpoints else -1
            self.endpoint = self.endpoints[(index + 1) % len(self.endpoints)]
        if not endpoint.is_configured:
            # Next time, a member of another cluster may respond there, and it must not get the
            # token.
            endpoint.is_verified = False

    def verify_endpoint(self, endpoint: Endpoint, timeout: float) -> Plan[bool]:
        """Return whether a member of this cluster responds at an advertised address. Only then may
        it receive anything confidential, such as the token."""
        for method in (MEMBER_LIST, AUTH_STATUS):
            sent_at = monotonic()
            try:
                raw = yield RpcAttemptStep(
                    endpoint, method.path, b"", min(timeout, CONNECT_TIMEOUT_SECONDS)
                )
            except RpcError as error:
                endpoint.record_failure(error, sent_at)
                # If authentication is enabled, only the second method works without a token.
                if error.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED):
                    break
            else:
                cluster_id = method.response_type.FromString(raw).header.cluster_id
                endpoint.is_verified = cluster_id == self._cluster_id
                if not endpoint.is_verified and endpoint in self.endpoints:
                    self.endpoints.remove(endpoint)
                return endpoint.is_verified
        return False

    def _discover_endpoints(self, endpoint: Endpoint, timeout: float) -> Plan[None]:
        """Ask a server for the addresses of all members, to use them in addition to the configured
        ones. Addresses that are less secure than the current one are ignored."""
        if timeout <= 0:
            return
        # Set before the response arrives. Otherwise, every concurrent call would request the list.
        self._members_discovered = True
        message = pb.MemberListRequest().SerializeToString()
        try:
            raw = yield RpcAttemptStep(
                endpoint, MEMBER_LIST.path, message, timeout, self.auth.token.leaderless_metadata
            )
        except RpcError as error:
            # The caller's request has already succeeded, and must not fail because of this one. It
            # may have needed no token, at a time when logging in was impossible. In that case, the
            # next call retries the discovery.
            self._members_discovered = error.message not in INVALID_TOKEN_MESSAGES
            return
        response = pb.MemberListResponse.FromString(raw)
        self._cluster_id = response.header.cluster_id
        retained = [other for other in self.endpoints if other.is_configured or other is endpoint]
        seen_urls = {endpoint.url for endpoint in retained}
        secure = endpoint.url.is_tls
        existing = {other.url: other for other in self.endpoints}
        advertised = []
        for url in (url for member in response.members for url in member.clientURLs):
            try:
                parsed = parse_endpoint(url, secure=secure)
            except ValueError:
                continue
            if parsed.is_tls == secure and parsed not in seen_urls:
                seen_urls.add(parsed)
                advertised.append(existing.get(parsed) or Endpoint(parsed, is_configured=False))
        self.endpoints = (retained + advertised)[:_MAX_ENDPOINTS]


def _limit_timeout(timeout: float, deadline: float | None, now: float) -> float:
    if deadline is None:
        return timeout
    return min(timeout, max(deadline - now, CONNECT_TIMEOUT_SECONDS))


def _find_lease_holder(settings: ClientSettings) -> LeaseHolder | None:
    if not settings.run_dir:
        return None
    from kvorum.client.lease_holder import get_lease_holder

    return get_lease_holder(settings.run_dir)


def _trace(plan: Plan[M], path: str) -> Plan[M]:
    """Wrap a plan in a tracing span if the application uses OpenTelemetry."""
    if "opentelemetry.trace" in sys.modules and not SUPPRESS_TRACING.get():
        from kvorum.client.tracing import wrap_in_span

        return wrap_in_span(plan, path)
    return plan


def format_unclosed_warning(session: SharedConnectionState) -> str:
    """Return the warning for a client that nothing refers to any more, but that was not closed."""
    return f"the client of {session.endpoints[0]} was not closed: use a with block, or call close()"
