"""The log: what a client sends gets into it by either way in, and every member has to apply it."""

from __future__ import annotations

from typing import Final

from fuzz import wire
from fuzz.case import FuzzCase
from fuzz.chance import ChoiceSource
from fuzz.doors.gateway import JsonGatewayTarget
from fuzz.doors.grpc import GrpcTarget
from fuzz.mixed import MixedClusterFixture

ANOMALY_PERCENT: Final = 40
"""How many of a hundred messages have something in them that a member may not be able to read."""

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
