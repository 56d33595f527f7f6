"""The gRPC service etcdserverpb.Cluster."""

from __future__ import annotations

from typing import Any

from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember
from kvorum._member.server.consensus.proposer import Caller
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.net.urls import URL, parse_url
from kvorum._wire.pb import etcdserverpb as pb


class ClusterService:
    """MemberList, and the methods that change the membership."""

    def __init__(self, server: Server) -> None:
        self._server = server

    def member_list(self, call: ServerCall, request: pb.MemberListRequest) -> None:
        listener = self._find_unadvertised_listener(call)
        if request.linearizable:
            self._server.consensus.reads.read(self._send_member_list, listener, call)
        else:
            self._send_member_list(listener, call)

    def _find_unadvertised_listener(self, call: ServerCall) -> URL | None:
        """With ``listen_admin_urls``, the members advertise URLs that applications cannot use."""
        config = self._server.config
        if not config.listen_admin_urls:
            return None
        port = dict(call.metadata).get(":authority", "").rpartition(":")[2]
        admin_urls = *config.advertise_client_urls, *config.listen_admin_urls
        is_admin = any(port == str(url.port) for url in admin_urls)
        return None if is_admin else config.listen_client_urls[0]

    def _send_member_list(self, listener: URL | None, caller: Caller) -> None:
        members = list(map(_member_to_proto, self._server.state.cluster.sorted_members()))
        if listener is not None:
            for member in members:
                urls = [URL(listener.scheme, parse_url(url).netloc) for url in member.clientURLs]
                member.clientURLs[:] = [str(url.with_port(listener.port)) for url in urls]
        self._send_response(caller, pb.MemberListResponse(members=members))

    async def member_add(self, call: ServerCall, request: pb.MemberAddRequest) -> None:
        membership = self._server.members
        member, members = await membership.add(request.peerURLs, learner=request.isLearner)
        protos = map(_member_to_proto, members)
        self._send_response(
            call, pb.MemberAddResponse(member=_member_to_proto(member), members=protos)
        )

    async def member_remove(self, call: ServerCall, request: pb.MemberRemoveRequest) -> None:
        members = await self._server.members.remove(MemberID(request.ID))
        self._send_response(call, pb.MemberRemoveResponse(members=map(_member_to_proto, members)))

    async def member_update(self, call: ServerCall, request: pb.MemberUpdateRequest) -> None:
        membership = self._server.members
        members = await membership.update(MemberID(request.ID), request.peerURLs)
        self._send_response(call, pb.MemberUpdateResponse(members=map(_member_to_proto, members)))

    async def member_promote(self, call: ServerCall, request: pb.MemberPromoteRequest) -> None:
        # If another member is the leader, the request is forwarded to it with the caller's token.
        membership = self._server.members
        members = await membership.promote(MemberID(request.ID), token=call.token or "")
        self._send_response(call, pb.MemberPromoteResponse(members=map(_member_to_proto, members)))

    def _send_response(self, caller: Caller, response: Any) -> None:
        # As in etcd, response headers of this service do not have a revision.
        response.header.cluster_id = self._server.state.cluster.id
        response.header.member_id = self._server.id
        response.header.raft_term = self._server.state.header.term
        caller.reply(response.SerializeToString())


def _member_to_proto(member: ClusterMember) -> pb.Member:
    return pb.Member(
        ID=member.id,
        name=member.name,
        peerURLs=member.peer_urls,
        clientURLs=member.client_urls,
        isLearner=member.is_learner,
    )
