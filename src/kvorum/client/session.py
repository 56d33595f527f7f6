"""How a request gets its response: which server to ask, with which credentials, and what to do
after a failure.

This is shared by both forms of the client. A `Plan` is a generator that yields what to send and
receives the response. The blocking and the async form differ only in how they send and wait.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextvars import ContextVar
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar

from kvorum.client.errors import (
    NO_TOKEN,
    TLS,
    Error,
    Refused,
    Unavailable,
    explained,
    is_passing,
    is_undone,
)
from kvorum.client.methods import AUTH_STATUS, AUTHENTICATE, MEMBER_LIST, WATCH, Method
from kvorum.client.settings import CONNECT_TIME, Settings, parse_endpoint
from kvorum.common.errors import Code
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.core.status import RpcError
from kvorum.common.pb import etcdserverpb as pb

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum.common.h2.client.calls import StreamCall
    from kvorum.common.net.urls import URL

T = TypeVar("T")
M = TypeVar("M")

Metadata: TypeAlias = tuple[tuple[str, str], ...]

_LOGINS: Final = 3
"""How many times a call may log in again because its token was refused."""
_FIRST_PAUSE: Final = 0.025
_LONGEST_PAUSE: Final = 0.5
"""Seconds between two rounds through all servers."""
_TOO_SHORT: Final = 0.1
"""An attempt with fewer seconds than this may time out even if the server is responding."""
_MOST_ENDPOINTS: Final = 64
GOES_ON: Final = 0
QUIET: Final = ContextVar("QUIET", default=False)
"""Whether calls create no tracing spans. Those of background tasks would never end."""


class Endpoint:
    """The address of a server."""

    __slots__ = ("is_checked", "is_given", "url")

    def __init__(self, url: URL, *, is_given: bool) -> None:
        self.url = url
        self.is_given = is_given
        self.is_checked = is_given
        """Whether a member of this cluster is known to respond there. An address that members
        advertise, such as localhost, may lead to a different cluster from here."""

    def __str__(self) -> str:
        return str(self.url)


class Send(NamedTuple):
    """One attempt at a call. The result is the response in bytes, or an RpcError."""

    endpoint: Endpoint
    path: str
    message: bytes
    timeout: float
    metadata: Metadata = ()
    answers: int = 1
    """How many responses to wait for. If there are several, this is a streaming call, which is
    cancelled after the last of them, and that is the result. With `GOES_ON`, the result is the call
    and its first response."""
    ends: bool = False
    """Whether a streaming call has only this request. Some servers start only when they know
    that."""


class Pause(NamedTuple):
    """Wait for this many seconds."""

    seconds: float


class Late(Exception):
    """Raised when the time is up."""


Plan: TypeAlias = Generator[Send | Pause, Any, T]


class Session:
    """What all clients that share connections have in common: the servers, the token and the newest
    revision."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        interval, patience = settings.keepalive
        self.limits = Limits(
            max_receive_message=settings.largest_answer,
            keepalive_interval=interval,
            keepalive_timeout=patience,
        )
        """The limits of each connection."""
        self.endpoints = [Endpoint(url, is_given=True) for url in settings.urls]
        self._revisions = {0}
        """The newest revision, and older ones that `saw` is about to remove."""
        self.announced: set[bytes] = set()
        """Keys that this client announces, and that its other calls must not write."""
        self.endpoint = self.endpoints[0]
        """The server that calls currently go to."""
        self._preferred: Endpoint | None = None
        """The server on this machine, if `redirect` has named one."""
        self._cluster = 0
        self._wants_token = bool(settings.user) and not settings.token
        self.login_failure: RpcError | None = None
        """Why there is no token, if a later login may succeed."""
        self.refusal = ""
        """Why all calls fail from now on; empty unless the cluster is known to be gone for good."""
        self._knows_members = False
        self._alone: Metadata = (("token", settings.token),) if settings.token else ()
        """The metadata for requests that a member can handle without a leader."""
        self._led: Metadata = (("hasleader", "true"), *self._alone)
        """The metadata for all other requests. With it, a member without a leader refuses them
        immediately, instead of holding them until they time out."""

    @property
    def revision(self) -> int:
        """The newest revision in any response to this client."""
        return max(self._revisions.copy())

    def saw(self, revision: int) -> None:
        """Note the revision of a response. Without the GIL, a thread that compares and assigns a
        number could overwrite a newer one, and a lock could stay locked in a fork."""
        seen = self._revisions
        if revision not in seen:
            seen.add(revision)
            seen.difference_update(sorted(seen.copy())[:-1])

    # --- a call ---------------------------------------------------------------------------------

    def ask(
        self,
        method: Method[M],
        request: Message,
        timeout: float,
        *,
        at: Endpoint | None = None,
        alone: bool = False,
        until: float | None = None,
    ) -> Plan[M]:
        """Return the response to a request, from the first server that gives one, or from the
        endpoint ``at``. With ``alone``, a member may respond without a leader. Raises the client's
        exceptions.

        ``until`` is the time on the monotonic clock at which the caller stops waiting, for example
        for a lock. Even if it has passed, each server is tried once, within `CONNECT_TIME` in all.
        """
        message = request.SerializeToString()
        raw = yield from self._carry(method, message, timeout, at=at, alone=alone, until=until)
        answer: Any = method.answer.FromString(raw)  # type: ignore[attr-defined]
        self.saw(answer.header.revision)
        return answer  # type: ignore[no-any-return]

    def open(
        self,
        method: Method[M],
        request: Message,
        timeout: float,
        *,
        ends: bool = False,
        until: float | None = None,
    ) -> Plan[tuple[StreamCall, M]]:
        """Start a streaming call, and return it with its first response, which must arrive within
        ``timeout`` seconds. You can send further requests, unless ``ends`` is set, which only the
        async form supports."""
        message = request.SerializeToString()
        call, raw = yield from self._carry(
            method, message, timeout, answers=GOES_ON, ends=ends, until=until
        )
        return call, method.answer.FromString(raw)  # type: ignore[attr-defined]

    def _carry(self, method: Method[Any], message: bytes, timeout: float, **how: Any) -> Plan[Any]:
        """Send a request until there is a response or no hope of one, in a span if the program uses
        tracing."""
        carrying = self._attempts(method, message, timeout, **how)
        if "opentelemetry.trace" in sys.modules and not QUIET.get():
            from kvorum.client.tracing import traced

            return traced(carrying, method.path)
        return carrying

    def _attempts(
        self,
        method: Method[Any],
        message: bytes,
        timeout: float,
        *,
        at: Endpoint | None = None,
        alone: bool = False,
        answers: int = 1,
        ends: bool = False,
        until: float | None = None,
    ) -> Plan[Any]:
        endpoint = at or self.endpoint
        attempts: Attempts | None = None
        started = monotonic()
        if until is not None:
            timeout = min(timeout, max(until - started, CONNECT_TIME))
        left = timeout
        while True:
            if self.refusal:
                raise Refused(self.refusal)
            if not endpoint.is_checked:
                attempts = attempts or Attempts(self, at, until)
                endpoint = yield from attempts.checked(left)
            if self._wants_token:
                yield from self._log_in(endpoint, left)
            metadata = self._alone if alone or method.local else self._led
            others = len(self.endpoints) > 1 and at is None and method.repeatable
            # A server that hangs must leave time for the others. A request that must not be sent
            # twice gets all of the time.
            share = left / 2 if others else left
            try:
                answer = yield Send(endpoint, method.path, message, share, metadata, answers, ends)
            except RpcError as error:
                failure = error
            else:
                break
            attempts = attempts or Attempts(self, at, until)
            left = timeout - (monotonic() - started)
            endpoint = yield from attempts.after(failure, method, left)
            # The pause may have used up the time, but the last attempt needs some, too.
            left = max(timeout - (monotonic() - started), 0.001)
        if self.settings.discovers and not self._knows_members and at is None:
            yield from self._meet(endpoint, left)
        return answer

    def compacted(self, timeout: float) -> Plan[int]:
        """Return the revision after which the history is complete. Only watches receive it: a watch
        from the beginning gets it in its second response."""
        create = pb.WatchCreateRequest(key=b"\0", start_revision=1)
        message = pb.WatchRequest(create_request=create).SerializeToString()
        raw = yield from self._carry(WATCH, message, timeout, alone=True, answers=2)
        return pb.WatchResponse.FromString(raw).compact_revision

    # --- credentials ----------------------------------------------------------------------------

    def _log_in(self, endpoint: Endpoint, timeout: float) -> Plan[None]:
        """Get a token, which is sent with all further calls. If authentication is disabled, none is
        needed."""
        request = pb.AuthenticateRequest(name=self.settings.user, password=self.settings.password)
        token = ""
        try:
            raw = yield Send(
                endpoint, AUTHENTICATE.path, request.SerializeToString(), timeout, self._led
            )
        except RpcError as error:
            if is_passing(error):
                # The call itself will notice and try another server. Some calls need no token. If
                # this becomes the call's error, the call has had no effect: ``unprocessed``.
                self.login_failure = RpcError(error.code, error.message, unprocessed=True)
                return
            if error.message != "etcdserver: authentication is not enabled":
                raise explained(error) from None
        else:
            token = pb.AuthenticateResponse.FromString(raw).token
        self._alone = (("token", token),) if token else ()
        self._led = (("hasleader", "true"), *self._alone)
        # Last, because other threads then stop logging in and use the token.
        self.login_failure = None
        self._wants_token = False

    def forget_token(self) -> None:
        """Get a new token before the next call, because this one was refused."""
        self._wants_token = bool(self.settings.user) and not self.settings.token

    # --- servers --------------------------------------------------------------------------------

    def redirect(self, urls: list[URL]) -> None:
        """Use these servers of the same cluster from now on, starting with the first."""
        present = {one.url: one for one in self.endpoints if one.is_given}
        self.endpoints = [present.get(url) or Endpoint(url, is_given=True) for url in urls]
        self.endpoint = self._preferred = self.endpoints[0]

    def time_out(self, endpoint: Endpoint) -> None:
        """Return to the preferred server, because another one has used up a call's time. The call
        before may only have failed because of an election, and the next server may hang, too."""
        if self._preferred is not None and endpoint is not self._preferred:
            self.endpoint = self._preferred

    def leave(self, endpoint: Endpoint) -> None:
        """Move on to the next server, because this one has failed."""
        # Members may have been replaced, so the next server that responds is asked for all of them.
        self._knows_members = False
        # If several calls fail at the same server, only the first one moves on. Otherwise, they
        # would skip the next server, which may work.
        if endpoint is self.endpoint:
            # Other calls may have removed this address from the list in the meantime.
            place = self.endpoints.index(endpoint) if endpoint in self.endpoints else -1
            self.endpoint = self.endpoints[(place + 1) % len(self.endpoints)]
        if not endpoint.is_given:
            # Next time, a member of another cluster may respond there, and it must not get the
            # token.
            endpoint.is_checked = False

    def check(self, endpoint: Endpoint, timeout: float) -> Plan[bool]:
        """Return whether a member of this cluster responds at an advertised address. Only then may
        it receive anything confidential, such as the token."""
        for method in (MEMBER_LIST, AUTH_STATUS):
            try:
                raw = yield Send(endpoint, method.path, b"", min(timeout, CONNECT_TIME))
            except RpcError as error:
                # If authentication is enabled, only the second method works without a token.
                if error.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED):
                    break
            else:
                found = method.answer.FromString(raw).header.cluster_id
                endpoint.is_checked = found == self._cluster
                if not endpoint.is_checked and endpoint in self.endpoints:
                    self.endpoints.remove(endpoint)
                return endpoint.is_checked
        return False

    def _meet(self, endpoint: Endpoint, timeout: float) -> Plan[None]:
        """Ask a server for the addresses of all members, to use them in addition to the given ones.
        Addresses that are less secure than the current one are ignored."""
        # Set before the response arrives. Otherwise, all concurrent calls would ask, too.
        self._knows_members = True
        message = pb.MemberListRequest().SerializeToString()
        try:
            raw = yield Send(endpoint, MEMBER_LIST.path, message, timeout, self._alone)
        except RpcError as error:
            # The call before this one has its response, and must not fail because of this. That
            # call may have needed no token, at a time when logging in was impossible. The next call
            # asks again.
            self._knows_members = error.message not in NO_TOKEN
            return
        answer = pb.MemberListResponse.FromString(raw)
        self._cluster = answer.header.cluster_id
        kept = [one for one in self.endpoints if one.is_given or one is endpoint]
        known = {one.url for one in kept}
        secure = endpoint.url.is_tls
        advertised = []
        for url in (url for member in answer.members for url in member.clientURLs):
            try:
                found = parse_endpoint(url, secure=secure)
            except ValueError:
                continue
            if found.is_tls == secure and found not in known:
                known.add(found)
                advertised.append(Endpoint(found, is_given=False))
        self.endpoints = (kept + advertised)[:_MOST_ENDPOINTS]


def forgotten(session: Session) -> str:
    """Return the warning for a client that nothing refers to any more, but that was not closed."""
    return f"the client of {session.endpoints[0]} was not closed: use a with block, or call close()"


class Attempts:
    """The failed attempts of one call, which decide what to try next."""

    __slots__ = (
        "_at",
        "_doubtful",
        "_endpoint",
        "_pause",
        "_session",
        "_telling",
        "_tokens",
        "_tried",
        "_until",
    )

    def __init__(self, session: Session, at: Endpoint | None, until: float | None) -> None:
        self._session = session
        self._until = until
        self._telling: tuple[RpcError, Endpoint] | None = None
        """The failure to report if the next attempt has too little time to show what is wrong."""
        self._at = at
        self._endpoint = at or session.endpoint
        self._pause = _FIRST_PAUSE
        self._doubtful = False
        """Whether one of the attempts may have taken effect."""
        self._tokens = 0
        self._tried = 0

    def checked(self, left: float) -> Plan[Endpoint]:
        """Return the server to ask, after making sure that it belongs to this cluster."""
        while not self._endpoint.is_checked:
            if not (yield from self._session.check(self._endpoint, left)):
                if self._at is not None:
                    raise Unavailable(f"no cluster member is responding at {self._at}")
                self._session.leave(self._endpoint)
                self._endpoint = self._session.endpoint
        return self._endpoint

    def after(self, error: RpcError, method: Method[Any], left: float) -> Plan[Endpoint]:
        """Return the server to ask next. Raises the call's error if there is nothing left to
        try."""
        session = self._session
        if error.message in NO_TOKEN and session.settings.user:
            if session.login_failure is not None:
                # Without a token, the member only reports that one is required.
                error = session.login_failure
            elif self._tokens < _LOGINS:
                self._tokens += 1
                session.forget_token()
                return self._endpoint
        if not is_passing(error):
            raise explained(error) from None
        refusal = ""
        if TLS in error.message:
            from kvorum.client.credentials import refused

            refusal = refused(session.settings.credentials, error.message)
            if not refusal:
                return self._endpoint  # the certificate files have changed
        session.leave(self._endpoint)
        undone = is_undone(error)
        self._doubtful |= not undone
        failure = error, self._endpoint
        if left <= 0 and self._at is None:
            session.time_out(self._endpoint)
        if left <= 0 or self._at is not None or not (method.repeatable or undone):
            raise self._final(method, *(self._telling or failure)) from None
        self._endpoint = session.endpoint
        self._tried += 1
        pause = 0.0
        if self._tried % len(session.endpoints) == 0:
            # No other server worked, and waiting does not help against a wrong certificate.
            if refusal:
                raise Unavailable(refusal, "UNAVAILABLE")
            if self._until is not None and monotonic() >= self._until:
                raise self._final(method, *failure) from None
            import random  # imported only when needed, because most commands succeed immediately

            # Clients that have lost the same server must not all return at the same moment.
            pause = min(self._pause * random.uniform(0.8, 1.2), left)
            yield Pause(pause)
            self._pause = min(self._pause * 2, _LONGEST_PAUSE)
        if left - pause < _TOO_SHORT:
            self._telling = self._telling or failure
        return self._endpoint

    def _final(self, method: Method[Any], error: RpcError, endpoint: Endpoint) -> Error:
        """Return the exception for a call that has run out of attempts."""
        changes = method.writes or not method.repeatable
        return explained(error, undone=not (changes and self._doubtful), endpoint=str(endpoint))
