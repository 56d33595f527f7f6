"""Checks that no RPC or HTTP endpoint leaks secrets to anonymous or unprivileged users."""

from __future__ import annotations

from typing import Final

from fuzz import fuzzing_protobuf_encoder, message_generator
from fuzz.fixtures.secret_leak_cluster import (
    GUEST_USER,
    SEARCH_LOCATIONS,
    SecretLeakFixture,
    SecretLeakSearchCase,
)
from fuzz.fuzz_case import FuzzCase
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.targets.grpc import GrpcCase
from fuzz.targets.http1_case import Http1Case
from fuzz.targets.json_gateway import generate_gateway_request
from fuzz.targets.rpc_selection import pick_expensive_rpc

HTTP_PATHS: Final = (
    *("/debug/vars", "/metrics", "/health", "/version", "/readyz?verbose", "/livez?verbose", "/"),
    *("/debug/pprof/cmdline", "/debug/pprof/goroutine", "/config/local/log", "/members"),
)


class SecretLeakTarget:
    name = "secrets"
    create_fixture = SecretLeakFixture

    def generate_case(self, choices: ReplayableRandomSource) -> FuzzCase:
        user = choices.pick((GUEST_USER, GUEST_USER, ""))
        if choices.percent_chance(10):
            request = (
                f"GET {choices.pick(HTTP_PATHS)} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
            )
            return Http1Case((request.encode(),), "GET", user=user)
        if choices.percent_chance(3):
            return SecretLeakSearchCase(choices.pick(SEARCH_LOCATIONS))
        rpc = pick_expensive_rpc(choices)
        if rpc.gateway_paths and choices.percent_chance(30):
            return generate_gateway_request(choices, rpc, user)
        return GrpcCase(
            rpc.path,
            fuzzing_protobuf_encoder.encode_message(
                choices, message_generator.generate_message(choices, rpc.request)
            ),
            user,
        )
