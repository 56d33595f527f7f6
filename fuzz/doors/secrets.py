"""Checks that no RPC or HTTP endpoint leaks secrets to anonymous or unprivileged users."""

from __future__ import annotations

from typing import Final

from fuzz import trees, wire
from fuzz.case import FuzzCase
from fuzz.chance import ChoiceSource
from fuzz.confided import GUEST_USER, SEARCH_LOCATIONS, SecretLeakFixture, SecretSearchCase
from fuzz.doors.gateway import generate_gateway_request
from fuzz.doors.grpc import GrpcCase
from fuzz.doors.methods import pick_expensive_rpc
from fuzz.doors.talk import Http1Case

HTTP_PATHS: Final = (
    *("/debug/vars", "/metrics", "/health", "/version", "/readyz?verbose", "/livez?verbose", "/"),
    *("/debug/pprof/cmdline", "/debug/pprof/goroutine", "/config/local/log", "/members"),
)


class SecretLeakTarget:
    name = "secrets"
    create_fixture = SecretLeakFixture

    def generate_case(self, choices: ChoiceSource) -> FuzzCase:
        user = choices.pick((GUEST_USER, GUEST_USER, ""))
        if choices.percent_chance(10):
            request = (
                f"GET {choices.pick(HTTP_PATHS)} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
            )
            return Http1Case((request.encode(),), "GET", user=user)
        if choices.percent_chance(3):
            return SecretSearchCase(choices.pick(SEARCH_LOCATIONS))
        rpc = pick_expensive_rpc(choices)
        if rpc.gateway_paths and choices.percent_chance(30):
            return generate_gateway_request(choices, rpc, user)
        return GrpcCase(
            rpc.path,
            wire.encode_message(choices, trees.generate_message(choices, rpc.request)),
            user,
        )
