"""Check who is calling, and whether this user may call the method at all. Active while
authentication is enabled.

The permissions of roles are checked later, when the request is executed, because only then is it
known which keys it uses, and which permissions are in effect.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from kvorum.common.errors import EtcdError
from kvorum.common.h2.server import Call
from kvorum.common.types import NAMELESS, Principal
from kvorum.member.api.methods import Access, MethodKind, Rpc
from kvorum.member.auth import check_known
from kvorum.member.server.consensus.awaited import RequestFailed, until_fresh
from kvorum.member.server.consensus.proposer import fail
from kvorum.member.server.server import Server

MAX_WAITING: Final = 1_000
MAX_WAITING_BYTES: Final = 64 * 1024 * 1024
"""Limits for calls that wait until this member is up to date. Further calls are checked against its
current state."""

Handler = Callable[..., Any]
Learn = Callable[[], Awaitable[None]]


class AuthInterceptor:
    """Wraps the handlers of methods.

    Two kinds of callers are not refused immediately, because another member may have newer
    information. A token may come from a log entry that is not applied here yet. And a call without
    a token is valid if authentication was just disabled. etcd finds this out by sending the request
    through the log, but then anyone could fill the log.
    """

    def __init__(self, server: Server) -> None:
        self._server = server
        self._callers = server.users.callers
        self._waiting = 0
        self._waiting_bytes = 0

    def before(self, rpc: Rpc, handler: Handler) -> Handler:
        """Return the handler to use for a method while authentication is enabled."""
        if rpc.access is Access.ANYBODY:
            return handler
        if rpc.access is Access.ROLES:
            return self._naming(handler, logged=rpc.kind is MethodKind.UNARY)
        check = check_known if rpc.access is Access.USER else self._server.state.auth.check_root
        return self._naming(_checking(handler, check), logged=False)

    def _naming(self, handler: Handler, *, logged: bool) -> Handler:
        """Wrap a handler so that ``call.principal`` is set. ``logged`` means that the method's
        request may go into the log without further checks of the caller."""

        def name(call: Call, *message: bytes) -> None:
            call.principal = principal = self._callers.find(call)
            # Negative: this member does not know the caller.
            if principal.auth_revision < 0:
                learn = self._way_to_learn(call, logged)
                size = len(message[0]) if message else 0
                if learn is not None and self._has_room(size):
                    if not message:
                        call.pause_reading()
                    later = self._handle_later(call, handler, message, learn)
                    self._server.tasks.answer(call, later)
                    return
            handler(call, *message)

        return name

    def _way_to_learn(self, call: Call, logged: bool) -> Learn | None:
        """Return what to wait for before refusing this caller, or None if waiting cannot help."""
        server = self._server
        if call.principal is NAMELESS:
            return (lambda: until_fresh(server.consensus.reads)) if logged else None
        index = server.users.callers.early_by(call)
        if index <= server.consensus.applier.index:
            return None
        return lambda: server.cluster_work.leases.catch_up.until(index)

    def _has_room(self, size: int) -> bool:
        return self._waiting < MAX_WAITING and self._waiting_bytes + size <= MAX_WAITING_BYTES

    async def _handle_later(
        self, call: Call, handler: Handler, message: tuple[bytes, ...], learn: Learn
    ) -> None:
        size = len(message[0]) if message else 0
        self._waiting += 1
        self._waiting_bytes += size
        try:
            with suppress(EtcdError, RequestFailed):
                await learn()
        finally:
            self._waiting -= 1
            self._waiting_bytes -= size
        if not call.done:
            call.principal = self._callers.find(call)
            handler(call, *message)
            # The stream was paused, so that no messages arrive before its handler is called.
            if not message:
                call.resume_reading()


def _checking(handler: Handler, check: Callable[[Principal], None]) -> Handler:
    def pass_on(call: Call, *message: bytes) -> None:
        try:
            check(call.principal)
        except EtcdError as error:
            fail(call, error)
        else:
            handler(call, *message)

    return pass_on
