"""The gRPC service etcdserverpb.Auth."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message

from kvorum._common import errors
from kvorum._common.errors import Code, EtcdError
from kvorum._common.fair_queue import identify_client
from kvorum._common.reserved_names import SETTING_ROLE_PREFIX
from kvorum._member.api.rpc.unary import spawn_cancelable_handler
from kvorum._member.config import cluster_settings
from kvorum._member.server.consensus.linearizable_reads import ReadHandler
from kvorum._member.server.consensus.proposer import send_error
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.http2.server.memory_budget import GUARANTEED_BYTES
from kvorum._wire.pb import etcdserverpb as pb


class _AuthReadCaller:
    """The caller of a read that etcd sends through the log. If the read times out, it fails with
    the same error as a request that goes through the log."""

    def __init__(self, server: Server, call: ServerCall) -> None:
        self.principal = call.principal
        self.conn = identify_client(call)
        self._server = server
        self._call = call
        self._started_at = server.loop.time()

    def reply(self, message: bytes) -> None:
        self._call.reply(message)

    def fail(self, code: int, message: str) -> None:
        if message == errors.Timeout.message:
            send_error(
                self._call,
                self._server.peers.timeout_classifier.classify(self._started_at, is_unsent=True),
            )
        else:
            self._call.fail(code, message)


class AuthService:
    """Users, roles, and logins.

    Reads such as UserGet are served from this member's state once it is up to date, while etcd
    sends them through the log. Permissions are checked as for requests that go through the log, and
    the same timeouts apply.
    """

    def __init__(self, server: Server) -> None:
        self._server = server
        self._auth = server.state.auth
        self._admin = server.state.admin
        self._permissions = server.state.permissions
        self._authenticator = server.authn.authenticator
        self._proposer = server.consensus.proposer

    # Requests that go through the log unchanged

    def auth_enable(self, call: ServerCall, request: pb.AuthEnableRequest) -> None:
        self._proposer.propose("auth_enable", request, call)

    def auth_disable(self, call: ServerCall, request: pb.AuthDisableRequest) -> None:
        self._proposer.propose("auth_disable", request, call)

    def user_delete(self, call: ServerCall, request: pb.AuthUserDeleteRequest) -> None:
        self._admin.check_request("auth_user_delete", request)
        self._proposer.propose("auth_user_delete", request, call)

    def user_grant_role(self, call: ServerCall, request: pb.AuthUserGrantRoleRequest) -> None:
        self._proposer.propose("auth_user_grant_role", request, call)

    def user_revoke_role(self, call: ServerCall, request: pb.AuthUserRevokeRoleRequest) -> None:
        self._admin.check_request("auth_user_revoke_role", request)
        self._proposer.propose("auth_user_revoke_role", request, call)

    def role_add(self, call: ServerCall, request: pb.AuthRoleAddRequest) -> None:
        if request.name.startswith(SETTING_ROLE_PREFIX):
            try:
                cluster_settings.parse_role(request.name)
            except ValueError as error:
                call.fail(Code.INVALID_ARGUMENT, f"kvorum: {error}")
                return
        self._proposer.propose("auth_role_add", request, call)

    def role_delete(self, call: ServerCall, request: pb.AuthRoleDeleteRequest) -> None:
        self._admin.check_request("auth_role_delete", request)
        self._proposer.propose("auth_role_delete", request, call)

    def role_grant_permission(
        self, call: ServerCall, request: pb.AuthRoleGrantPermissionRequest
    ) -> None:
        self._proposer.propose("auth_role_grant_permission", request, call)

    def role_revoke_permission(
        self, call: ServerCall, request: pb.AuthRoleRevokePermissionRequest
    ) -> None:
        self._proposer.propose("auth_role_revoke_permission", request, call)

    # Passwords

    def authenticate(self, call: ServerCall, request: pb.AuthenticateRequest) -> None:
        # Checking a password is slow by design (bcrypt), so it is skipped if the client has
        # disconnected.
        call.memory.wait(may_refuse=request.ByteSize() > GUARANTEED_BYTES)
        spawn_cancelable_handler(self._server.tasks, call, self._authenticate(call, request))

    async def _authenticate(self, call: ServerCall, request: pb.AuthenticateRequest) -> None:
        logins = self._server.authn.logins
        call.reply(await logins.log_in(request.name, request.password, identify_client(call)))

    async def user_add(self, call: ServerCall, request: pb.AuthUserAddRequest) -> None:
        if not request.options.no_password:
            await self._hash_password(call, "auth_user_add", request)
        self._proposer.propose("auth_user_add", request, call)

    async def user_change_password(
        self, call: ServerCall, request: pb.AuthUserChangePasswordRequest
    ) -> None:
        self._admin.check_request("auth_user_change_password", request)
        if request.password:
            await self._hash_password(call, "auth_user_change_password", request)
        self._proposer.propose("auth_user_change_password", request, call)

    async def _hash_password(self, call: ServerCall, kind: str, request: Any) -> None:
        """Hash the password in a thread, before the request goes into the log, which must never
        contain passwords in plain text."""
        logins = self._server.authn.logins
        await logins.hash_request_password(kind, request, call.principal, identify_client(call))

    # Reads

    def auth_status(self, call: ServerCall, request: pb.AuthStatusRequest) -> None:
        # As in etcd, an invalid token causes an error here, although the method does not require
        # one.
        self._authenticator.authenticate(call)
        self._read_linearizable(self._send_status, request, call)

    def _send_status(self, request: Any, call: Any) -> None:
        auth = self._auth
        response = pb.AuthStatusResponse(enabled=auth.enabled, authRevision=auth.revision)
        self._server.state.reply(call, response)

    def _read_linearizable(self, callback: ReadHandler, request: Any, call: ServerCall) -> None:
        """Call ``callback`` once this member's state is up to date."""
        caller = _AuthReadCaller(self._server, call)
        self._server.consensus.reads.read(lambda *_: callback(request, call), request, caller)

    def user_get(self, call: ServerCall, request: pb.AuthUserGetRequest) -> None:
        self._serve_authorized_read("auth_user_get", self._get_user, request, call)

    def user_list(self, call: ServerCall, request: pb.AuthUserListRequest) -> None:
        self._serve_authorized_read("auth_user_list", self._list_users, request, call)

    def role_get(self, call: ServerCall, request: pb.AuthRoleGetRequest) -> None:
        self._serve_authorized_read("auth_role_get", self._get_role, request, call)

    def role_list(self, call: ServerCall, request: pb.AuthRoleListRequest) -> None:
        self._serve_authorized_read("auth_role_list", self._list_roles, request, call)

    def _serve_authorized_read(
        self, kind: str, build_response: Callable[[Any], Message], request: Any, call: ServerCall
    ) -> None:
        """Reply with the result of ``build_response``, if the caller may make a request of this
        kind."""

        def authorize_and_reply(request: Any, call: Any) -> None:
            try:
                self._permissions.check(kind, request, self._authenticator.identify_caller(call))
                response = build_response(request)
            except EtcdError as error:
                send_error(call, error)
            else:
                self._server.state.reply(call, response)

        self._authenticator.authenticate(call)
        self._read_linearizable(authorize_and_reply, request, call)

    def _get_user(self, request: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
        return pb.AuthUserGetResponse(roles=self._auth.get_user_roles(request.name))

    def _list_users(self, request: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
        return pb.AuthUserListResponse(users=self._auth.list_users())

    def _get_role(self, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
        return pb.AuthRoleGetResponse(perm=self._auth.get_role_permissions(request.role))

    def _list_roles(self, request: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
        return pb.AuthRoleListResponse(roles=self._auth.list_roles())
