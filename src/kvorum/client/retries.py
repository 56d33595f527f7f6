"""Decides what a call does after an attempt has failed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from kvorum._common.backoff import Backoff
from kvorum._common.status_codes import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.net.lookup import is_resolving
from kvorum.client.errors import (
    INVALID_TOKEN_MESSAGES,
    TLS_ERROR_MARKER,
    Error,
    OutcomeUnknown,
    Unavailable,
    convert_error,
    is_response_lost,
    is_transient,
    to_client_error,
    was_not_applied,
)
from kvorum.client.plan import Endpoint, Plan, SleepStep
from kvorum.client.rpc_methods import KEEP_ALIVE

if TYPE_CHECKING:
    from kvorum.client.login import Token
    from kvorum.client.rpc_methods import RpcMethod
    from kvorum.client.session import SharedConnectionState

_MAX_LOGIN_RETRIES: Final = 3
"""How many tokens a server may refuse before the call tries the next server."""
_MIN_BACKOFF_SECONDS: Final = 0.025
_MAX_BACKOFF_SECONDS: Final = 0.5
"""The delay after every server has been tried once."""
MIN_ATTEMPT_SECONDS: Final = 0.1
"""An attempt with fewer seconds than this may time out even if the server is responding."""


class RetryState:
    """The state of a call that needs more than one request. It ends at ``ends_at`` on the monotonic
    clock. For ``at`` and ``deadline``, see `SharedConnectionState.call`."""

    def __init__(
        self,
        session: SharedConnectionState,
        method: RpcMethod[Any],
        ends_at: float,
        *,
        at: Endpoint | None = None,
        deadline: float | None = None,
    ) -> None:
        self._session = session
        self._method = method
        self._ends_at = ends_at
        self._pinned_endpoint = at
        self._deadline = deadline
        self._failure: tuple[RpcError, Endpoint] | None = None
        """The failure to report if no attempt succeeds."""
        self._is_short_of_time = False
        """Whether further attempts have too little time to show what is wrong."""
        self._login_error: RpcError | None = None
        """Why the current attempt has no new token."""
        self._backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS, jitter=0.2)
        self._maybe_applied = False
        """Whether one of the attempts may have taken effect."""
        self._login_retries = 0
        self._attempt_count = 0

    @property
    def remaining(self) -> float:
        return self._ends_at - monotonic()

    def prepare_attempt(self, *, leaderless: bool) -> Plan[Endpoint]:
        """Return the server for the next attempt, after verifying it and logging in if necessary.
        Raises the call's error if there is nothing left to try."""
        session, is_renewal = self._session, self._method is KEEP_ALIVE
        while True:
            endpoint = yield from self._pick_verified_endpoint()
            if is_renewal and not session.auth.token.is_refused:
                return endpoint  # a lease must not wait for a login that is only a precaution
            can_fail_over = self._pinned_endpoint is None and len(session.endpoints) > 1
            timeout = self.remaining / 2 if leaderless or can_fail_over else self.remaining
            with self._noticing_cancellation(endpoint):
                error = yield from session.auth.renew_token(endpoint, timeout, for_lease=is_renewal)
            self._login_error = error
            # A login needs a leader. The request may work without a new token.
            if error is None or (leaderless and is_transient(error)):
                return endpoint
            yield from self.fail_over(error, endpoint)

    @contextmanager
    def _noticing_cancellation(self, endpoint: Endpoint) -> Iterator[None]:
        started_at = monotonic()
        try:
            yield
        except GeneratorExit:
            self._session.on_cancelled(endpoint, started_at)
            raise

    def _pick_verified_endpoint(self) -> Plan[Endpoint]:
        session, pinned = self._session, self._pinned_endpoint
        while not (endpoint := pinned or session.endpoint).is_verified:
            timeout = self.remaining if pinned else self.remaining / 2
            with self._noticing_cancellation(endpoint):
                if (yield from session.verify_endpoint(endpoint, max(timeout, 0.001))):
                    break
            if pinned is None:
                session.fail_over(endpoint)
                # Other calls move on, too, so this one might never get to a verified server.
                if self.remaining <= 0:
                    session.on_endpoint_timeout(endpoint)
                    error = RpcError(Code.DEADLINE_EXCEEDED, "no response in time")
                    self._failure = self._failure or (error, endpoint)
                    raise self._make_final_error()
            elif not (yield from self._wait_for_pinned_lookup()):
                raise Unavailable(f"no cluster member is responding at {pinned}")
        return endpoint

    def _wait_for_pinned_lookup(self) -> Plan[bool]:
        """Return whether to try again. A call to a specific server has only one attempt, but an
        attempt that ended during the DNS lookup does not count."""
        pinned = self._pinned_endpoint
        if not (pinned and self.remaining > MIN_ATTEMPT_SECONDS and is_resolving(pinned.url.host)):
            return False
        yield SleepStep(_MIN_BACKOFF_SECONDS)
        return True

    def handle_failure(
        self, error: RpcError, endpoint: Endpoint, token: Token, sent_at: float
    ) -> Plan[None]:
        """Return when the next attempt is due. Raises the call's error if there is nothing left to
        try."""
        if error.message in INVALID_TOKEN_MESSAGES and token.is_renewable:
            token.invalidate()
            self._login_retries += 1
            if self._login_error is None and self._login_retries <= _MAX_LOGIN_RETRIES:
                return
            # Only a login can show that the password is wrong. Tokens are also refused if they
            # expire on the way, or if users keep changing.
            text = f"the server keeps refusing new tokens: {error.message}"
            error = self._login_error or RpcError(Code.UNAVAILABLE, text, unprocessed=True)
        is_new = not self._is_short_of_time and endpoint.record_failure(error, sent_at)
        if is_new and error.code == Code.DEADLINE_EXCEEDED:
            token.record_timeout()
        yield from self.fail_over(error, endpoint)

    def fail_over(self, error: RpcError, endpoint: Endpoint) -> Plan[None]:
        """Move on to the next server, or raise the call's error."""
        session = self._session
        if not is_transient(error):
            self._maybe_applied |= is_response_lost(error)
            raise self._account_for_earlier_attempts(to_client_error(error)) from None
        tls_failure = ""
        if TLS_ERROR_MARKER in error.message:
            from kvorum.client.tls_credentials import explain_tls_failure

            tls_failure = explain_tls_failure(session.settings.credentials, error.message)
            if not tls_failure and error.unprocessed:
                return  # the certificate files have changed
        if error.unprocessed and (yield from self._wait_for_pinned_lookup()):
            return
        session.fail_over(endpoint)
        self._maybe_applied |= not was_not_applied(error)
        if not self._is_short_of_time:
            self._failure = error, endpoint
        if self.remaining <= 0 and self._pinned_endpoint is None:
            session.on_endpoint_timeout(endpoint)
        may_repeat = self._method.retryable or not self._maybe_applied
        if self.remaining <= 0 or self._pinned_endpoint is not None or not may_repeat:
            raise self._make_final_error() from None
        self._attempt_count += 1
        if self._attempt_count % len(session.endpoints) == 0:
            # No other server worked, and waiting does not help against a wrong certificate.
            if tls_failure:
                raise self._account_for_earlier_attempts(Unavailable(tls_failure, "UNAVAILABLE"))
            yield from self._back_off()
        self._is_short_of_time = self.remaining < MIN_ATTEMPT_SECONDS

    def _back_off(self) -> Plan[None]:
        if self._deadline is not None and monotonic() >= self._deadline:
            raise self._make_final_error() from None
        delay, remaining = self._backoff.next_delay(), max(self.remaining, 0)
        yield SleepStep(min(delay, remaining))
        if delay >= remaining:
            raise self._make_final_error() from None

    def _make_final_error(self) -> Error:
        """Return the exception for a call that has run out of attempts."""
        assert self._failure is not None
        error, endpoint = self._failure
        return self._account_for_earlier_attempts(to_client_error(error, endpoint=str(endpoint)))

    def _account_for_earlier_attempts(self, error: Error) -> Error:
        """Every error except OutcomeUnknown tells the caller that nothing was written."""
        is_write = self._method.writes or not self._method.retryable
        return convert_error(error, OutcomeUnknown) if is_write and self._maybe_applied else error
