"""Checks that every member can apply the Raft entries that gRPC and JSON requests produce."""

from __future__ import annotations

from typing import Final

from fuzz import wire
from fuzz.case import FuzzCase
from fuzz.chance import ChoiceSource
from fuzz.doors.gateway import JsonGatewayTarget
from fuzz.doors.grpc import GrpcTarget
from fuzz.mixed import MixedClusterFixture

ANOMALY_PERCENT: Final = 40
"""Percentage of messages that contain something a member might fail to parse."""

MALFORMED_FIELDS: Final = (wire.OVERSIZED_VARINT, *wire.MALFORMED_FIELDS)


class ReplicationTarget:
    name = "log"
    create_fixture = MixedClusterFixture

    def generate_case(self, choices: ChoiceSource) -> FuzzCase:
        return (
            JsonGatewayTarget().generate_case(choices)
            if choices.percent_chance(20)
            else GrpcTarget(ANOMALY_PERCENT, MALFORMED_FIELDS).generate_case(choices)
        )
