"""Identifies the user who makes a call, by the token sent with it, or by the common name in the
client's certificate."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum._common import errors
from kvorum._common.types import (
    ANONYMOUS,
    INVALID_TOKEN_PRINCIPAL,
    UNAUTHENTICATED_PRINCIPAL,
    Index,
    Principal,
)
from kvorum._member.auth import AuthStore, TokenProvider
from kvorum._member.server.kv.permissions import PermissionChecker
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.net.tls.san_verification import get_common_name

AUTH_TICK_SECONDS: Final = 1.0
"""Seconds that `Authenticator` caches a token without checking again whether it is still valid. So
tokens may be accepted for up to a second after they expire, as in etcd. The owner calls
`Authenticator.tick` at this interval."""

MAX_TRACKED_USERS: Final = 10_000
"""Number of users whose last activity is recorded. There is a limit because certificates may
contain any name."""

_GATEWAY_METADATA_KEY: Final = "grpcgateway-accept"
"""A metadata key that exists only in calls from the JSON gateway. In etcd, such a call has the
certificate of the gateway itself, which must not identify a client (CVE-2018-16886)."""


@dataclass(eq=False, repr=False)
class Authenticator:
    """Identifies the users behind calls while authentication is enabled. ``client_cert_auth`` is
    ``--client-cert-auth``: certificates may identify users only if they are verified. ``clock``
    returns the time for ``tokens``."""

    auth: AuthStore
    tokens: TokenProvider
    permissions: PermissionChecker
    client_cert_auth: bool
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        self.guest_tokens: set[str] = set()
        """Tokens that grant access to the state of the cluster, but not to any keys
        (``api/rpc/insight.py``)."""
        self._cache: dict[str, Principal] = {}
        """The principals of the tokens that were used since the last tick."""
        self._last_seen: dict[str, float] = {}
        """The time when each user last sent a request, accurate to a second, sorted by time."""
        self._revision = 0
        """The auth revision at which `_cache` was filled. Any change to users or roles makes the
        cache invalid."""

    def identify_caller(self, call: ServerCall) -> Principal:
        """Return the principal who makes a call."""
        token = call.token
        if token is None:
            # As in etcd, a token takes precedence over a certificate.
            return (
                self._identify_by_certificate(call)
                if self.client_cert_auth
                else self._get_fallback_principal(UNAUTHENTICATED_PRINCIPAL)
            )
        return self.identify_by_token(token)

    def identify_by_token(self, token: str) -> Principal:
        """Return the principal to whom a token belongs."""
        # Users or roles have changed, so the cache is invalid.
        if self._revision != self.auth.revision:
            self.tick()
        principal = self._cache.get(token)
        if principal is None:
            principal = self.tokens.find_principal(token, self._revision, self.clock())
            if principal is None:
                # A guest has no user, so requests that require a user or a role are refused.
                return self._get_fallback_principal(
                    ANONYMOUS if token in self.guest_tokens else INVALID_TOKEN_PRINCIPAL
                )
            self._cache[token] = principal
            self._record_activity(principal.user)
        return principal

    def _record_activity(self, user: str) -> None:
        self._last_seen.pop(user, None)
        self._last_seen[user] = self.clock()
        if len(self._last_seen) > MAX_TRACKED_USERS:
            del self._last_seen[next(iter(self._last_seen))]

    def get_user_idle_times(self) -> dict[str, float]:
        """Return how long each recorded user has been inactive, in seconds."""
        now = self.clock()
        return {user: max(0.0, now - seen) for user, seen in self._last_seen.items()}

    def authenticate(self, call: ServerCall) -> Principal:
        """Like `identify_caller`, but raise errors.InvalidAuthToken if the call has an invalid
        token."""
        principal = self.identify_caller(call)
        if principal is INVALID_TOKEN_PRINCIPAL:
            raise errors.InvalidAuthToken
        return principal

    def _identify_by_certificate(self, call: ServerCall) -> Principal:
        certificate = call.certificate
        if certificate is None or any(name == _GATEWAY_METADATA_KEY for name, _ in call.metadata):
            return self._get_fallback_principal(UNAUTHENTICATED_PRINCIPAL)
        name = get_common_name(certificate)
        self._record_activity(name)
        return Principal(name, self.auth.revision)

    def _get_fallback_principal(self, fallback: Principal) -> Principal:
        """Return the principal of a client that was not recognized. While authentication is
        disabled, every client is `ANONYMOUS`, and may do everything."""
        return fallback if self.auth.enabled else ANONYMOUS

    def get_token_min_index(self, call: ServerCall) -> Index:
        """Return the index of the log entry that this member must have applied to know the call's
        token, because the client may have just received it from another member. Return 0 if the
        token does not depend on an entry."""
        return self.tokens.required_index(call.token) if call.token is not None else Index(0)

    def tick(self) -> None:
        """Clear the cache, so that tokens are checked again, and drop expired tokens."""
        now = self.clock()
        self._revision = self.auth.revision
        # Using a simple token extends its lifetime, and the uses since the last tick were served
        # from the cache.
        for token in self._cache:
            self.tokens.find_principal(token, self._revision, now)
        self._cache.clear()
        self.tokens.remove_expired(now)

    def check_root(self, token: str) -> None:
        """Raise an `EtcdError` unless the token belongs to a user with the role root. This is for
        requests that another member has forwarded."""
        if self.auth.enabled:
            self.auth.check_root(
                self.identify_by_token(token) if token else UNAUTHENTICATED_PRINCIPAL
            )

    def check_permission(self, kind: str, request: object, call: ServerCall) -> None:
        """Raise an `EtcdError` if the request would be denied if it were applied now."""
        if self.auth.enabled:
            self.permissions.check(kind, request, self.authenticate(call))

    def check_read_permission(self, kind: str, request: object, call: ServerCall) -> None:
        """Raise an `EtcdError` if the caller may not read what a request asks for. This must be
        called just before the read, because permissions may have changed while the request waited
        for a ReadIndex."""
        if self.auth.enabled:
            principal = self.authenticate(call)
            self.permissions.check(kind, request, principal)
            if 0 < principal.auth_revision != self.auth.revision:
                # A JSON web token contains the auth revision of the member that issued it, which
                # may have applied more entries than this one. So the permissions here may be
                # outdated.
                raise errors.AuthOldRevision
