"""Check who is calling, and whether this user may call the method at all. Active while
authentication is enabled.

The permissions of roles are checked later, when the request is executed, because only then is it
known which keys it uses, and which permissions are in effect.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from kvorum._common.errors import EtcdError
from kvorum._common.types import UNAUTHENTICATED_PRINCIPAL, Principal
from kvorum._member.api.method_table import MethodAccessLevel, MethodSpec, StreamingKind
from kvorum._member.api.rpc.unary import spawn_cancelable_handler
from kvorum._member.auth import check_authenticated
from kvorum._member.server.consensus.awaitable_requests import (
    RequestFailedError,
    wait_for_read_index,
)
from kvorum._member.server.consensus.proposer import send_error
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall

Handler = Callable[..., Any]
CatchUpWait = Callable[[], Awaitable[None]]


class AuthInterceptor:
    """Wraps the handlers of methods.

    Two kinds of callers are not refused immediately, because another member may have newer
    information. A token may come from a log entry that is not applied here yet. And a call without
    a token is valid if authentication was just disabled. etcd finds this out by sending the request
    through the log, but then anyone could fill the log.
    """

    def __init__(self, server: Server) -> None:
        self._server = server
        self._authenticator = server.authn.authenticator

    def wrap_handler(self, rpc: MethodSpec, handler: Handler) -> Handler:
        """Return the handler to use for a method while authentication is enabled."""
        if rpc.access is MethodAccessLevel.PUBLIC:
            return handler
        if rpc.access is MethodAccessLevel.ROLES:
            return self._wrap_with_authentication(
                handler, is_proposed=rpc.kind is StreamingKind.UNARY
            )
        check = (
            check_authenticated
            if rpc.access is MethodAccessLevel.USER
            else self._server.state.auth.check_root
        )
        return self._wrap_with_authentication(
            _wrap_with_access_check(handler, check), is_proposed=False
        )

    def _wrap_with_authentication(self, handler: Handler, *, is_proposed: bool) -> Handler:
        """Wrap a handler so that ``call.principal`` is set. ``is_proposed`` means that the request
        may be proposed to Raft without further checks on the caller."""

        def authenticate(call: ServerCall, *message: bytes) -> None:
            call.principal = principal = self._authenticator.identify_caller(call)
            # A negative revision means that this member could not authenticate the caller.
            if principal.auth_revision < 0:
                catch_up = self._choose_catch_up_wait(call, is_proposed)
                if catch_up is not None:
                    # Anyone can cause this wait, so running requests must not wait for its memory.
                    call.memory.wait()
                    if not message:
                        call.pause_reading()
                    coro = self._handle_after_catch_up(call, handler, message, catch_up)
                    spawn_cancelable_handler(self._server.tasks, call, coro)
                    return
            handler(call, *message)

        return authenticate

    def _choose_catch_up_wait(self, call: ServerCall, is_proposed: bool) -> CatchUpWait | None:
        """Return what to wait for before refusing this caller, or None if waiting cannot help."""
        server = self._server
        if call.principal is UNAUTHENTICATED_PRINCIPAL:
            return (lambda: wait_for_read_index(server.consensus.reads)) if is_proposed else None
        index = server.authn.authenticator.get_token_min_index(call)
        if index <= server.consensus.applier.index:
            return None
        return lambda: server.leases.apply_waiter.wait_for_index(index)

    async def _handle_after_catch_up(
        self, call: ServerCall, handler: Handler, message: tuple[bytes, ...], catch_up: CatchUpWait
    ) -> None:
        with suppress(EtcdError, RequestFailedError):
            await catch_up()
        if not call.done:
            call.on_cancel = None
            call.principal = self._authenticator.identify_caller(call)
            handler(call, *message)
            # The stream was paused, so that no messages arrive before its handler is called.
            if not message:
                call.resume_reading()


def _wrap_with_access_check(handler: Handler, check: Callable[[Principal], None]) -> Handler:
    def check_and_handle(call: ServerCall, *message: bytes) -> None:
        try:
            check(call.principal)
        except EtcdError as error:
            send_error(call, error)
        else:
            handler(call, *message)

    return check_and_handle
