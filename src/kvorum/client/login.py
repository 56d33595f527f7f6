"""Gets and renews the token that all calls of a client share.

Calls come from several threads and from an event loop. They wait for a login by polling, because a
fork or an interrupt could leave a lock locked.
"""

from __future__ import annotations

import os
from time import monotonic
from typing import TYPE_CHECKING, Final

from kvorum._common.backoff import Backoff
from kvorum._common.status_codes import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import is_transient
from kvorum.client.plan import DetachedStep, Endpoint, Metadata, Plan, RpcAttemptStep, SleepStep
from kvorum.client.rpc_methods import AUTHENTICATE
from kvorum.client.settings import DEFAULT_TIMEOUT_SECONDS, ClientSettings

if TYPE_CHECKING:
    from kvorum._wire.net.urls import URL

_SLOW_LOGIN_SECONDS: Final = DEFAULT_TIMEOUT_SECONDS
"""How long other calls join a login, and how long it may take if the one before it timed out. With
each further timeout, this doubles."""
_MAX_LOGIN_SECONDS: Final = 30.0
_REQUIRE_LEADER: Final[Metadata] = (("hasleader", "true"),)
_AUTH_DISABLED_MESSAGE: Final = "etcdserver: authentication is not enabled"


class Token:
    """The credentials of requests. A refusal marks this object, so a late one cannot discard a
    newer token."""

    __slots__ = (
        "is_refused",
        "is_renewable",
        "leaderless_metadata",
        "metadata",
        "needs_renewal",
        "timeouts",
    )

    def __init__(self, metadata: Metadata, *, is_renewable: bool) -> None:
        self.leaderless_metadata = metadata
        """The metadata for requests that a member can handle without a leader."""
        self.metadata = (*_REQUIRE_LEADER, *metadata)
        """The metadata for all other requests. With it, a member without a leader refuses them
        immediately, instead of holding them until they time out."""
        self.is_renewable = is_renewable
        self.needs_renewal = self.is_refused = False
        self.timeouts = 0
        """On how many connections in a row a request with this token has timed out."""

    def invalidate(self) -> None:
        """Log in again before the next request, if there is a password."""
        self.needs_renewal = self.is_refused = self.is_renewable

    def record_timeout(self) -> None:
        """Give up a token that keeps timing out. With one from before a restore, etcd waits until
        the request's deadline for the log to reach the index at which it was issued."""
        self.timeouts += 1
        if self.timeouts > 1:
            self.needs_renewal = self.is_renewable


class _Login:
    """One request for a token."""

    def __init__(self, key: tuple[URL, bool], seconds: float) -> None:
        self.key = key
        self.is_done = False
        self.error: RpcError | None = None
        self._joinable_until = monotonic() + seconds
        self._pid = os.getpid()

    @property
    def is_joinable(self) -> bool:
        is_recent = monotonic() < self._joinable_until
        return is_recent and not self.is_done and self._pid == os.getpid()


class Authenticator:
    """Logs in on behalf of all calls. A call joins the login that is running at its server. It does
    not wait for one at a server that the client has already given up on. Renewals of leases have
    their own login, because the other one may be stuck behind other requests."""

    def __init__(self, settings: ClientSettings) -> None:
        self._settings = settings
        self._logins: dict[tuple[URL, bool], _Login] = {}
        self._min_timeout = 0.0
        self.token = Token(
            (("token", settings.token),) if settings.token else (),
            is_renewable=bool(settings.user) and not settings.token,
        )
        self.token.invalidate()

    def renew_token(
        self, endpoint: Endpoint, timeout: float, *, for_lease: bool
    ) -> Plan[RpcError | None]:
        """Wait up to ``timeout`` seconds for a new `token`. Return the error if there is none. A
        transient one is marked as unprocessed, because the caller has not sent its request yet."""
        old, ends_at = self.token, monotonic() + timeout
        login: _Login | None = None
        polls = Backoff(0.002, 0.05)
        while self.token is old and old.needs_renewal:
            if login is not None and (error := login.error) is not None:
                return RpcError(error.code, error.message, unprocessed=is_transient(error))
            if (remaining := ends_at - monotonic()) <= 0:
                return RpcError(Code.DEADLINE_EXCEEDED, "no response in time", unprocessed=True)
            if login is not None and login.is_joinable:
                yield SleepStep(min(polls.next_delay(), remaining))
            else:
                login = yield from self._start_or_join(endpoint, remaining, for_lease=for_lease)
        return None

    def _start_or_join(
        self, endpoint: Endpoint, timeout: float, *, for_lease: bool
    ) -> Plan[_Login]:
        new = _Login((endpoint.url, for_lease), self._min_timeout or _SLOW_LOGIN_SECONDS)
        login = self._logins.setdefault(new.key, new)
        if login is not new and login.is_joinable:
            return login
        self._logins[new.key] = new
        # Hashing the password may take longer than any call is willing to wait.
        limit = max(timeout, self._min_timeout)
        yield DetachedStep(self._log_in(new, endpoint, limit), timeout, may_overrun=limit > timeout)
        return new

    def _log_in(self, login: _Login, endpoint: Endpoint, timeout: float) -> Plan[None]:
        settings, sent_at = self._settings, monotonic()
        request = pb.AuthenticateRequest(name=settings.user, password=settings.password)
        try:
            raw = yield RpcAttemptStep(
                endpoint, AUTHENTICATE.path, request.SerializeToString(), timeout, _REQUIRE_LEADER
            )
            self._set_token(pb.AuthenticateResponse.FromString(raw).token)
        except RpcError as error:
            if error.message == _AUTH_DISABLED_MESSAGE:
                self._set_token("")
            else:
                endpoint.record_failure(error, sent_at)
                if error.code == Code.DEADLINE_EXCEEDED:
                    longer = max(2 * timeout, _SLOW_LOGIN_SECONDS)
                    self._min_timeout = min(longer, _MAX_LOGIN_SECONDS)
                login.error = error
        finally:
            login.is_done = True
            if self._logins.get(login.key) is login:
                self._logins.pop(login.key, None)

    def _set_token(self, token: str) -> None:
        self._min_timeout = 0.0
        if self.token.needs_renewal:  # otherwise, another server was quicker
            metadata = (("token", token), *self._settings.metadata) if token else ()
            self.token = Token(metadata, is_renewable=True)
