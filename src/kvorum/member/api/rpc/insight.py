"""The gRPC service insightpb.Insight, which etcd does not have."""

from __future__ import annotations

import secrets
from typing import Final

from google.protobuf.message import Message

from kvorum.common import errors
from kvorum.common.errors import Code, EtcdError
from kvorum.common.h2.server import Call
from kvorum.common.log import get_logger
from kvorum.common.pb import insightpb as pb
from kvorum.common.rounds import client_of
from kvorum.member.api.rpc.unary import answer_while_wanted
from kvorum.member.server.server import Server

MAX_GUESTS: Final = 1_000
"""Maximum number of valid tokens. When it is exceeded, all existing tokens are revoked, and their
owners have to log in again."""

lg = get_logger()


class LoginIsPossible(
    EtcdError,
    code=Code.FAILED_PRECONDITION,
    message="kvorum: the cluster has a leader, so log in with Authenticate instead",
):
    """Raised when a visit is requested although a normal login is possible."""


class InsightService:
    """Forwards all requests to the sidecar, except visits.

    A visit replaces a login while there is no quorum, and the log cannot accept logins. The member
    checks the password against its own state, which may be outdated. So the visit's token does not
    give access to any keys, is not valid on other members, and is revoked as soon as there is a
    leader. Until then, its owner can see the state of the cluster, which helps to repair it.
    `Callers` recognizes these tokens.
    """

    def __init__(self, server: Server) -> None:
        self._server = server
        self._guests = server.users.callers.guests
        server.reactions.leader_listeners.append(self._end_visits)

    def forward(self, call: Call, request: Message) -> None:
        """Handle a method that the sidecar answers (`sidecar.insight.insight`)."""
        call.retain_request()
        answer_while_wanted(self._server.tasks, call, self._answer(call, request))

    async def _answer(self, call: Call, request: Message) -> None:
        name = call.path.rpartition("/")[2]
        answer = await self._server.insight.answer(name, request, call.principal, client_of(call))
        self._server.state.reply(call, answer)

    def visit(self, call: Call, request: pb.VisitRequest) -> None:
        """Checking a password is slow by design, so it is skipped if the client has
        disconnected."""
        call.retain_request()
        answer_while_wanted(self._server.tasks, call, self._let_in(call, request))

    async def _let_in(self, call: Call, request: pb.VisitRequest) -> None:
        """Return a token if the password is correct. A wrong password takes the same time."""
        server = self._server
        if server.consensus.raft.leader:
            raise LoginIsPossible
        if not server.state.auth.enabled:
            raise errors.AuthNotEnabled
        logins = server.users.logins
        if not await logins.knows(request.name, request.password, client_of(call)):
            raise errors.AuthFailed
        if len(self._guests) >= MAX_GUESTS:
            self._guests.clear()
        token = secrets.token_urlsafe()
        self._guests.add(token)
        lg.info("granted a user access to the member's state without a quorum", user=request.name)
        server.state.reply(call, pb.VisitResponse(token=token))

    def _end_visits(self) -> None:
        if self._server.consensus.raft.leader:
            self._guests.clear()
