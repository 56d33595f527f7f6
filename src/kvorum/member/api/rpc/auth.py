"""The gRPC service etcdserverpb.Auth."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message

from kvorum.common import errors
from kvorum.common.errors import EtcdError
from kvorum.common.h2.server import Call
from kvorum.common.h2.server.budget import SMALL
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.rounds import client_of
from kvorum.member.api.rpc.unary import answer_while_wanted
from kvorum.member.server.consensus.proposer import fail
from kvorum.member.server.consensus.reads import Run
from kvorum.member.server.server import Server


class _Question:
    """The caller of a read that etcd sends through the log. If the read times out, it fails with
    the same error as a request that goes through the log."""

    def __init__(self, server: Server, call: Call) -> None:
        self.principal = call.principal
        self.conn = client_of(call)
        self._server = server
        self._call = call
        self._started = server.loop.time()

    def reply(self, message: bytes) -> None:
        self._call.reply(message)

    def fail(self, code: int, message: str) -> None:
        if message == errors.Timeout.message:
            fail(self._call, self._server.peers.blame.late(self._started))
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
        self._permissions = server.state.permissions
        self._callers = server.users.callers
        self._proposer = server.consensus.proposer

    # Requests that go through the log unchanged

    def auth_enable(self, call: Call, request: pb.AuthEnableRequest) -> None:
        self._proposer.propose("auth_enable", request, call)

    def auth_disable(self, call: Call, request: pb.AuthDisableRequest) -> None:
        self._proposer.propose("auth_disable", request, call)

    def user_delete(self, call: Call, request: pb.AuthUserDeleteRequest) -> None:
        self._proposer.propose("auth_user_delete", request, call)

    def user_grant_role(self, call: Call, request: pb.AuthUserGrantRoleRequest) -> None:
        self._proposer.propose("auth_user_grant_role", request, call)

    def user_revoke_role(self, call: Call, request: pb.AuthUserRevokeRoleRequest) -> None:
        self._proposer.propose("auth_user_revoke_role", request, call)

    def role_add(self, call: Call, request: pb.AuthRoleAddRequest) -> None:
        self._proposer.propose("auth_role_add", request, call)

    def role_delete(self, call: Call, request: pb.AuthRoleDeleteRequest) -> None:
        self._proposer.propose("auth_role_delete", request, call)

    def role_grant_permission(self, call: Call, request: pb.AuthRoleGrantPermissionRequest) -> None:
        self._proposer.propose("auth_role_grant_permission", request, call)

    def role_revoke_permission(
        self, call: Call, request: pb.AuthRoleRevokePermissionRequest
    ) -> None:
        self._proposer.propose("auth_role_revoke_permission", request, call)

    # Passwords

    def authenticate(self, call: Call, request: pb.AuthenticateRequest) -> None:
        # Checking a password is slow by design (bcrypt), so it is skipped if the client has
        # disconnected.
        call.retain_request(may_refuse=request.ByteSize() > SMALL)
        answer_while_wanted(self._server.tasks, call, self._authenticate(call, request))

    async def _authenticate(self, call: Call, request: pb.AuthenticateRequest) -> None:
        logins = self._server.users.logins
        call.reply(await logins.log_in(request.name, request.password, client_of(call)))

    async def user_add(self, call: Call, request: pb.AuthUserAddRequest) -> None:
        if not request.options.no_password:
            await self._hash(call, "auth_user_add", request)
        self._proposer.propose("auth_user_add", request, call)

    async def user_change_password(
        self, call: Call, request: pb.AuthUserChangePasswordRequest
    ) -> None:
        if request.password:
            await self._hash(call, "auth_user_change_password", request)
        self._proposer.propose("auth_user_change_password", request, call)

    async def _hash(self, call: Call, kind: str, request: Any) -> None:
        """Hash the password in a thread, before the request goes into the log, which must never
        contain passwords in plain text."""
        logins = self._server.users.logins
        await logins.replace_password(kind, request, call.principal, client_of(call))

    # Reads

    def auth_status(self, call: Call, request: pb.AuthStatusRequest) -> None:
        # As in etcd, an invalid token causes an error here, although the method does not require
        # one.
        self._callers.recognize(call)
        self._ask(self._send_status, request, call)

    def _send_status(self, request: Any, call: Any) -> None:
        auth = self._auth
        answer = pb.AuthStatusResponse(enabled=auth.enabled, authRevision=auth.revision)
        self._server.state.reply(call, answer)

    def _ask(self, run: Run, request: Any, call: Call) -> None:
        """Call ``run`` once this member's state is up to date."""
        question = _Question(self._server, call)
        self._server.consensus.reads.read(lambda *_: run(request, call), request, question)

    def user_get(self, call: Call, request: pb.AuthUserGetRequest) -> None:
        self._read("auth_user_get", self._user, request, call)

    def user_list(self, call: Call, request: pb.AuthUserListRequest) -> None:
        self._read("auth_user_list", self._users, request, call)

    def role_get(self, call: Call, request: pb.AuthRoleGetRequest) -> None:
        self._read("auth_role_get", self._role, request, call)

    def role_list(self, call: Call, request: pb.AuthRoleListRequest) -> None:
        self._read("auth_role_list", self._roles, request, call)

    def _read(self, kind: str, answer: Callable[[Any], Message], request: Any, call: Call) -> None:
        """Reply with the result of ``answer``, if the caller may make a request of this kind."""

        def run(request: Any, call: Any) -> None:
            try:
                self._permissions.check(kind, request, self._callers.find(call))
                response = answer(request)
            except EtcdError as error:
                fail(call, error)
            else:
                self._server.state.reply(call, response)

        self._callers.recognize(call)
        self._ask(run, request, call)

    def _user(self, request: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
        return pb.AuthUserGetResponse(roles=self._auth.roles_of(request.name))

    def _users(self, request: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
        return pb.AuthUserListResponse(users=self._auth.users())

    def _role(self, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
        return pb.AuthRoleGetResponse(perm=self._auth.permissions_of(request.role))

    def _roles(self, request: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
        return pb.AuthRoleListResponse(roles=self._auth.roles())
