"""The gRPC service insightpb.Insight, which etcd does not have."""

from __future__ import annotations

import secrets
from typing import Final

from google.protobuf.message import Message

from kvorum._common import errors
from kvorum._common.errors import Code, EtcdError
from kvorum._common.fair_queue import identify_client
from kvorum._common.log import get_logger
from kvorum._member.api.rpc.unary import spawn_cancelable_handler
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import insightpb as pb

MAX_GUEST_TOKENS: Final = 1_000
"""Maximum number of valid tokens. When it is exceeded, all existing tokens are revoked, and their
owners have to log in again."""

lg = get_logger()


class GuestLoginRefusedError(
    EtcdError,
    code=Code.FAILED_PRECONDITION,
    message="kvorum: the cluster has a leader, so log in with Authenticate instead",
):
    """Raised when Visit is called although a regular login is possible."""


class InsightService:
    """Forwards all requests except Visit to the sidecar.

    Visit issues a guest token while there is no quorum and logins cannot be committed. The member
    checks the password against its own state, which may be stale. A guest token therefore gives no
    access to keys, is not valid on other members, and is revoked as soon as there is a leader.
    Until then, its owner can inspect the cluster in order to repair it. `Authenticator` recognizes
    these tokens.
    """

    def __init__(self, server: Server) -> None:
        self._server = server
        self._guest_tokens = server.authn.authenticator.guest_tokens
        server.events.leader_listeners.append(self._revoke_guest_tokens_if_leader_known)

    def forward_to_sidecar(self, call: ServerCall, request: Message) -> None:
        """Forward a request that the sidecar handles (`sidecar.insight.service`)."""
        call.memory.wait()
        spawn_cancelable_handler(self._server.tasks, call, self._query_sidecar(call, request))

    async def _query_sidecar(self, call: ServerCall, request: Message) -> None:
        method = call.path.rpartition("/")[2]
        response = await self._server.insight.forward_rpc(
            method, request, call.principal, identify_client(call)
        )
        self._server.state.reply(call, response)

    def visit(self, call: ServerCall, request: pb.VisitRequest) -> None:
        """Issue a guest token. The password check is slow by design, so it is skipped if the client
        has disconnected."""
        call.memory.wait()
        spawn_cancelable_handler(self._server.tasks, call, self._issue_guest_token(call, request))

    async def _issue_guest_token(self, call: ServerCall, request: pb.VisitRequest) -> None:
        """Return a token if the password is correct. A wrong password takes the same time."""
        server = self._server
        if server.consensus.raft.leader:
            raise GuestLoginRefusedError
        if not server.state.auth.enabled:
            raise errors.AuthNotEnabled
        logins = server.authn.logins
        if not await logins.verify_password(request.name, request.password, identify_client(call)):
            raise errors.AuthFailed
        if len(self._guest_tokens) >= MAX_GUEST_TOKENS:
            self._guest_tokens.clear()
        token = secrets.token_urlsafe()
        self._guest_tokens.add(token)
        lg.info("granted a user access to the member's state without a quorum", user=request.name)
        server.state.reply(call, pb.VisitResponse(token=token))

    def _revoke_guest_tokens_if_leader_known(self) -> None:
        if self._server.consensus.raft.leader:
            self._guest_tokens.clear()
