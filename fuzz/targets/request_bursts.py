"""Sends bursts of concurrent calls to a member with a large database."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from fuzz import fuzzing_protobuf_encoder, message_generator
from fuzz.boundary_values import BURST_SIZES, NUMBER_PLACEHOLDER
from fuzz.fixtures.populated_member import PopulatedMemberFixture
from fuzz.fuzz_case import FuzzCase, MultiStepCase
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.server_processes import Server
from fuzz.targets.grpc import GrpcCase
from fuzz.targets.json_gateway import generate_gateway_request
from fuzz.targets.rpc_selection import pick_expensive_rpc
from harness.auth_requests import USERS
from kvorum._member.api.method_table import StreamingKind

MAX_BURST_BYTES: Final = 48 << 20
"""Maximum total size of the requests in a burst."""


@dataclass(frozen=True, slots=True)
class RequestBurstCase:
    """Many concurrent copies of the same call. Each copy has a different number inserted into its
    keys and names."""

    call: GrpcCase
    count: int

    @property
    def description(self) -> str:
        return f"{self.count} times {self.call.description}"

    def build_messages(self) -> list[bytes]:
        message = self.call.message
        return [
            message.replace(NUMBER_PLACEHOLDER, b"%06d" % number) for number in range(self.count)
        ]

    def run(self, server: Server) -> Any:
        token = server.tokens.get(self.call.user, "")
        metadata = [("token", token)] if token else []
        return server.client.call_concurrently(
            self.call.path, self.build_messages(), metadata=metadata
        )

    def describe_mismatch(self, expected: Any, actual: Any) -> str:
        return ""

    def format_reproducer(self) -> str:
        comment = (
            f"# {self.count} concurrent calls,"
            f" with {NUMBER_PLACEHOLDER!r} replaced by each call's number:"
        )
        return f"{comment}\n{self.call.format_reproducer()}"


class RequestBurstTarget:
    name = "bursts"
    create_fixture = PopulatedMemberFixture

    def generate_case(self, choices: ReplayableRandomSource) -> MultiStepCase:
        return MultiStepCase(
            tuple(self._generate_step(choices) for _ in range(1 + choices.int_below(3)))
        )

    def _generate_step(self, choices: ReplayableRandomSource) -> FuzzCase:
        user, rpc = choices.pick(("root", "root", "roleless", *USERS)), pick_expensive_rpc(choices)
        if rpc.gateway_paths and choices.percent_chance(30):
            return generate_gateway_request(choices, rpc, user)
        message = fuzzing_protobuf_encoder.encode_message(
            choices, message_generator.generate_message(choices, rpc.request)
        )
        call = GrpcCase(rpc.path, message, user)
        if rpc.kind is not StreamingKind.UNARY:
            return call
        return RequestBurstCase(
            call, min(choices.pick(BURST_SIZES), MAX_BURST_BYTES // (len(message) + 1) + 1)
        )
