"""Identifies the user who makes a call, by the token sent with it, or by the common name in the
client's certificate."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum.common import errors
from kvorum.common.h2.server import Call
from kvorum.common.net.tls.names import common_name
from kvorum.common.types import ANONYMOUS, NAMELESS, UNRECOGNIZED, Index, Principal
from kvorum.member.auth import AuthStore, Tokens
from kvorum.member.server.kv.permissions import Permissions

INTERVAL: Final = 1.0
"""Seconds that `Callers` caches a token without checking again whether it is still valid. So tokens
may be accepted for up to a second after they expire, as in etcd. The owner calls `Callers.tick` at
this interval."""

MAX_SEEN: Final = 10_000
"""Number of users whose last activity is recorded. There is a limit because certificates may
contain any name."""

_GATEWAY: Final = "grpcgateway-accept"
"""A metadata key that exists only in calls from the JSON gateway. In etcd, such a call has the
certificate of the gateway itself, which must not identify a client (CVE-2018-16886)."""


@dataclass(eq=False, repr=False)
class Callers:
    """Identifies the users behind calls while authentication is enabled. ``by_certificate`` is
    ``--client-cert-auth``: certificates may identify users only if they are verified. ``clock``
    returns the time for ``tokens``."""

    auth: AuthStore
    tokens: Tokens
    permissions: Permissions
    by_certificate: bool
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        self.guests: set[str] = set()
        """Tokens that grant access to the state of the cluster, but not to any keys
        (``api/rpc/insight.py``)."""
        self._known: dict[str, Principal] = {}
        """The principals of the tokens that were used since the last tick."""
        self._seen: dict[str, float] = {}
        """The time when each user last sent a request, accurate to a second, sorted by time."""
        self._revision = 0
        """The auth revision at which `_known` was filled. Any change to users or roles makes the
        cache invalid."""

    def find(self, call: Call) -> Principal:
        """Return the principal who makes a call."""
        token = call.token
        if token is None:
            # As in etcd, a token takes precedence over a certificate.
            return self._by_name(call) if self.by_certificate else self._unless_open(NAMELESS)
        return self.find_by(token)

    def find_by(self, token: str) -> Principal:
        """Return the principal to whom a token belongs."""
        # Users or roles have changed, so the cache is invalid.
        if self._revision != self.auth.revision:
            self.tick()
        principal = self._known.get(token)
        if principal is None:
            principal = self.tokens.find(token, self._revision, self.clock())
            if principal is None:
                # A guest has no user, so requests that require a user or a role are refused.
                return self._unless_open(ANONYMOUS if token in self.guests else UNRECOGNIZED)
            self._known[token] = principal
            self._see(principal.user)
        return principal

    def _see(self, user: str) -> None:
        self._seen.pop(user, None)
        self._seen[user] = self.clock()
        if len(self._seen) > MAX_SEEN:
            del self._seen[next(iter(self._seen))]

    def silences(self) -> dict[str, float]:
        """Return how long each recorded user has been inactive, in seconds."""
        now = self.clock()
        return {user: max(0.0, now - seen) for user, seen in self._seen.items()}

    def recognize(self, call: Call) -> Principal:
        """Like `find`, but raise errors.InvalidAuthToken if the call has an invalid token."""
        principal = self.find(call)
        if principal is UNRECOGNIZED:
            raise errors.InvalidAuthToken
        return principal

    def _by_name(self, call: Call) -> Principal:
        certificate = call.certificate
        if certificate is None or any(name == _GATEWAY for name, _ in call.metadata):
            return self._unless_open(NAMELESS)
        name = common_name(certificate)
        self._see(name)
        return Principal(name, self.auth.revision)

    def _unless_open(self, stranger: Principal) -> Principal:
        """Return the principal of a client that was not recognized. While authentication is
        disabled, every client is `ANONYMOUS`, and may do everything."""
        return stranger if self.auth.enabled else ANONYMOUS

    def early_by(self, call: Call) -> Index:
        """Return the index of the log entry that this member must have applied to know the call's
        token, because the client may have just received it from another member. Return 0 if the
        token does not depend on an entry."""
        return self.tokens.needs(call.token) if call.token is not None else Index(0)

    def tick(self) -> None:
        """Clear the cache, so that tokens are checked again, and drop expired tokens."""
        now = self.clock()
        self._revision = self.auth.revision
        # Using a simple token extends its life, and the uses since the last tick were served from
        # the cache.
        for token in self._known:
            self.tokens.find(token, self._revision, now)
        self._known.clear()
        self.tokens.expire(now)

    def check_root(self, token: str) -> None:
        """Raise an `EtcdError` unless the token belongs to a user with the role root. This is for
        requests that another member has forwarded."""
        if self.auth.enabled:
            self.auth.check_root(self.find_by(token) if token else NAMELESS)

    def check_permission(self, kind: str, request: object, call: Call) -> None:
        """Raise an `EtcdError` if the request would be denied if it were applied now."""
        if self.auth.enabled:
            self.permissions.check(kind, request, self.recognize(call))

    def check_read(self, kind: str, request: object, call: Call) -> None:
        """Raise an `EtcdError` if the caller may not read what a request asks for. This must be
        called just before the read, because permissions may have changed while the request waited
        for a ReadIndex."""
        if self.auth.enabled:
            principal = self.recognize(call)
            self.permissions.check(kind, request, principal)
            if 0 < principal.auth_revision != self.auth.revision:
                # A JSON web token contains the auth revision of the member that issued it, which
                # may have applied more entries than this one. So the permissions here may be
                # outdated.
                raise errors.AuthOldRevision
