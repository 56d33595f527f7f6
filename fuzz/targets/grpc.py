"""Fuzzes every gRPC method with plausible messages and with malformed bytes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, cast

from google.protobuf.message import DecodeError

from fuzz import fuzzing_protobuf_encoder, message_generator
from fuzz.bytes_literal import format_bytes_literal
from fuzz.fixtures.auth_server_pair import AuthKvorumEtcdFixture
from fuzz.fixtures.etcd_kvorum_pair import KvorumEtcdPairFixture
from fuzz.known_differences import Outcome, grpc_outcomes_match
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.server_processes import Server
from fuzz.targets.rpc_selection import pick_rpc
from harness.auth_comparison import normalize_response
from harness.auth_requests import USERS
from harness.grpc_client import RpcResult
from kvorum._member.api.method_table import METHODS, StreamingKind

STREAM_TIMEOUT_SECONDS: Final = 0.2
"""How long to wait for a response on a stream."""


@dataclass(frozen=True, slots=True)
class GrpcCase:
    """A single gRPC call."""

    path: str
    message: bytes
    user: str = ""
    """The user to authenticate as, or "" for an anonymous call."""

    @property
    def description(self) -> str:
        return f"{self.path} with {len(self.message)} bytes"

    def run(self, server: Server) -> Any:
        client, token = server.client, server.tokens.get(self.user, "")
        metadata = [("token", token)] if token else []
        if METHODS[self.path].kind is StreamingKind.UNARY:
            return client.call_raw(self.path, self.message, metadata=metadata)
        return client.get_first_stream_response(
            self.path, self.message, timeout=STREAM_TIMEOUT_SECONDS, metadata=metadata
        )

    def describe_mismatch(self, expected: RpcResult, actual: RpcResult) -> str:
        old, new = (_normalize_reply(self.path, reply) for reply in (expected, actual))
        if grpc_outcomes_match(self.message, old, new):
            return ""
        name = self.path.rpartition("/")[2]
        return f"{name}: {old[0]} {old[1][:80]} / {new[0]} {new[1][:80]}\n{old[2]}\n---\n{new[2]}"

    def format_reproducer(self) -> str:
        client_method = (
            "call_raw"
            if METHODS[self.path].kind is StreamingKind.UNARY
            else "get_first_stream_response"
        )
        metadata = f", metadata=[('token', {self.user}s)]" if self.user else ""
        arguments = f"{self.path!r}, {format_bytes_literal(self.message)}{metadata}"
        return f"GrpcClient(member.endpoint).{client_method}({arguments})"


def _normalize_reply(path: str, reply: RpcResult) -> Outcome:
    """Return the parts of a reply that can be compared between servers. This also handles replies
    that are nested too deeply for protobuf to parse."""
    try:
        return cast(Outcome, normalize_response(path, reply))
    except DecodeError:
        return reply.code, reply.details, "unreadable"


class GrpcTarget:
    name = "grpc"
    create_fixture = KvorumEtcdPairFixture

    def __init__(
        self,
        anomaly_percent: int = fuzzing_protobuf_encoder.ANOMALY_PERCENT,
        malformed: Sequence[bytes] = fuzzing_protobuf_encoder.MALFORMED_FIELDS,
    ) -> None:
        self._anomaly_percent = anomaly_percent
        self._malformed = malformed

    def generate_case(self, choices: ReplayableRandomSource) -> GrpcCase:
        rpc = pick_rpc(choices)
        message = fuzzing_protobuf_encoder.encode_message(
            choices,
            message_generator.generate_message(choices, rpc.request),
            self._anomaly_percent,
            self._malformed,
        )
        return GrpcCase(rpc.path, message)


class AuthenticatedGrpcTarget(GrpcTarget):
    """Fuzzes gRPC with authentication enabled. Requests are sent on behalf of users with various
    permissions."""

    name = "users"
    create_fixture = AuthKvorumEtcdFixture

    def generate_case(self, choices: ReplayableRandomSource) -> GrpcCase:
        user = choices.pick(("", *USERS))
        return replace(super().generate_case(choices), user=user)
