"""Fuzzes the peer port with realistic and invalid member-to-member requests."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import Message

from fuzz import fuzzing_protobuf_encoder, message_generator
from fuzz.fixtures.base import FixtureConfig
from fuzz.fixtures.etcd_kvorum_pair import KvorumEtcdPairFixture
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.server_processes import Server
from fuzz.targets.http1_case import Http1Case
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import leasepb, raftpb

MEMBER_ADD: Final = "/etcdserverpb.Cluster/MemberAdd"
PATHS: Final = (
    *(
        "/raft",
        "/raft/probing",
        "/raft/snapshot",
        "/raft/stream/message/1",
        "/raft/stream/msgapp/1",
    ),
    *("/raft/stream/x/1", "/members", "/members/promote/1", "/leases", "/leases/internal"),
    *("/kvorum/leases/renew", "/kvorum/leases/pending"),
    *("/version", "/members/hashkv", "/downgrade/enabled", "/raft/stream/msgapp/zz", "/"),
)
MESSAGE_TYPES: Final[tuple[type[Message], ...]] = (
    raftpb.Message,
    leasepb.LeaseInternalRequest,
    raftpb.Entry,
)
TO_FIELD_TAG: Final = fuzzing_protobuf_encoder.encode_varint(
    raftpb.Message.DESCRIPTOR.fields_by_name["to"].number << 3
)
TERM_FIELD_TAG: Final = fuzzing_protobuf_encoder.encode_varint(
    raftpb.Message.DESCRIPTOR.fields_by_name["term"].number << 3
)
CLUSTER_PLACEHOLDER: Final = "<cluster>"
MEMBER_PLACEHOLDER: Final = "<member>"
"""Placeholders for the server's IDs, which are not known until the case runs."""
EXTRA_HEADERS: Final = (
    *("X-Server-From: 1", "X-Server-From: 0", "X-Server-From: zz", "X-Server-Version: 3.7.0"),
    *("X-Server-Version: 2.0.0", "X-Server-Version: x", "X-Min-Cluster-Version: 9.9.9"),
    *("X-Raft-To: <member>", "X-Raft-To: 1", "X-PeerURLs: http://127.0.0.1:1", "X-PeerURLs: \xff"),
    *("X-Etcd-Cluster-ID: 1", "Transfer-Encoding: chunked", "X-Kvorum-Database: 1"),
)


@dataclass(frozen=True, slots=True)
class PeerRequestCase:
    """A request that appears to come from another member.

    If `addressed` is set, the body is a Raft message addressed to the server under test. The
    message's term is the server's current term plus `term_offset`.
    """

    headers: str
    body: bytes
    addressed: bool
    term_offset: int

    @property
    def description(self) -> str:
        return self.headers.partition("\r\n")[0]

    def run(self, server: Server) -> Any:
        return self._build_http_case(*server.ids).run(server)

    def _build_http_case(self, cluster_id: int, member_id: int, term: int) -> Http1Case:
        body = self.body
        if self.addressed:
            body += (
                TO_FIELD_TAG
                + fuzzing_protobuf_encoder.encode_varint(member_id)
                + TERM_FIELD_TAG
                + fuzzing_protobuf_encoder.encode_varint(term + self.term_offset)
            )
        headers = self.headers.replace(CLUSTER_PLACEHOLDER, f"{cluster_id:x}").replace(
            MEMBER_PLACEHOLDER, f"{member_id:x}"
        )
        request = f"{headers}Content-Length: {len(body)}\r\n\r\n".encode("latin-1") + body
        verb = headers.partition(" ")[0]
        return Http1Case((request,), verb, compared=False, use_peer_port=True)

    def describe_mismatch(self, expected: Any, actual: Any) -> str:
        """Never report a mismatch. The two servers do not have to accept the same peer requests."""
        return ""

    def format_reproducer(self) -> str:
        return (
            f"# {CLUSTER_PLACEHOLDER}: cluster ID, {MEMBER_PLACEHOLDER} and 1: member ID\n"
            + self._build_http_case(0, 1, 2)
            .format_reproducer()
            .replace("X-Etcd-Cluster-ID: 0", f"X-Etcd-Cluster-ID: {CLUSTER_PLACEHOLDER}")
        )


class PeerPortFixture(KvorumEtcdPairFixture):
    """Kvorum's cluster has a learner that never starts, because a member that is alone rejects all
    Raft messages unread."""

    def __init__(self, directory: Path, config: FixtureConfig) -> None:
        super().__init__(directory, config)
        request = pb.MemberAddRequest(peerURLs=["http://127.0.0.1:2"], isLearner=True)
        reply = self.kvorum.client.call_raw(MEMBER_ADD, request.SerializeToString())
        assert len(pb.MemberAddResponse.FromString(reply.body).members) == 2, reply


class PeerPortTarget:
    name = "peers"
    create_fixture = PeerPortFixture

    def generate_case(self, choices: ReplayableRandomSource) -> PeerRequestCase:
        message_type: type[Message] = raftpb.Message
        path = "/raft"
        if not choices.percent_chance(75):
            message_type, path = choices.pick(MESSAGE_TYPES), choices.pick(PATHS)
        body = fuzzing_protobuf_encoder.encode_message(
            choices, message_generator.generate_message(choices, message_type)
        )
        lines = [f"{'GET' if choices.percent_chance(20) else 'POST'} {path} HTTP/1.1", "Host: a"]
        if not choices.percent_chance(10):
            lines += [f"X-Etcd-Cluster-ID: {CLUSTER_PLACEHOLDER}", "X-Server-From: 1"]
            lines += ["X-Server-Version: 3.7.0", "X-Min-Cluster-Version: 3.0.0"]
        if choices.percent_chance(30):
            lines += [choices.pick(EXTRA_HEADERS) for _ in range(1 + choices.int_below(4))]
        return PeerRequestCase(
            "\r\n".join((*lines, "")),
            body,
            path == "/raft" and not choices.percent_chance(10),
            choices.int_below(3),
        )
