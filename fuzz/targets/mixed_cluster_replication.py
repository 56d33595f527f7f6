"""Checks that every member can apply the Raft entries that gRPC and JSON requests produce."""

from __future__ import annotations

from typing import Final

from fuzz import fuzzing_protobuf_encoder
from fuzz.fixtures.mixed_cluster import MixedClusterFixture
from fuzz.fuzz_case import FuzzCase
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.targets.grpc import GrpcTarget
from fuzz.targets.json_gateway import JsonGatewayTarget

ANOMALY_PERCENT: Final = 40
"""The percentage of messages that contain an unusual or malformed field."""

MALFORMED_FIELDS: Final = (
    fuzzing_protobuf_encoder.OVERSIZED_VARINT,
    *fuzzing_protobuf_encoder.MALFORMED_FIELDS,
)


class MixedClusterReplicationTarget:
    name = "log"
    create_fixture = MixedClusterFixture

    def generate_case(self, choices: ReplayableRandomSource) -> FuzzCase:
        return (
            JsonGatewayTarget().generate_case(choices)
            if choices.percent_chance(20)
            else GrpcTarget(ANOMALY_PERCENT, MALFORMED_FIELDS).generate_case(choices)
        )
