"""Fuzzes the JSON gateway with valid and slightly malformed JSON messages."""

from __future__ import annotations

from fuzz import fuzzing_json_encoder, message_generator
from fuzz.fixtures.etcd_kvorum_pair import KvorumEtcdPairFixture
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.targets.http1_case import IDLE_TIMEOUT_SECONDS, RESPONSE_TIMEOUT_SECONDS, Http1Case
from fuzz.targets.rpc_selection import pick_rpc
from kvorum._member.api.method_table import MethodSpec, StreamingKind


class JsonGatewayTarget:
    name = "json"
    create_fixture = KvorumEtcdPairFixture

    def generate_case(self, choices: ReplayableRandomSource) -> Http1Case:
        return generate_gateway_request(choices, pick_rpc(choices, gateway=True))


def generate_gateway_request(
    choices: ReplayableRandomSource, rpc: MethodSpec, user: str = ""
) -> Http1Case:
    """Generate a POST request for `rpc`. If authentication is enabled, the request is sent with the
    auth token for `user`."""
    body = fuzzing_json_encoder.encode_body(
        choices, message_generator.generate_message(choices, rpc.request)
    )
    headers = f"POST {choices.pick(rpc.gateway_paths)} HTTP/1.1\r\nHost: a\r\n"
    if choices.percent_chance(10):
        pieces = choices.split_randomly(encode_chunked_request(choices, headers, body), 5)
    else:
        request = f"{headers}Content-Length: {len(body)}\r\n\r\n".encode() + body
        pieces = choices.split_randomly(request, 5) if choices.percent_chance(10) else (request,)
    timeout = RESPONSE_TIMEOUT_SECONDS if rpc.kind is StreamingKind.UNARY else IDLE_TIMEOUT_SECONDS
    return Http1Case(pieces, timeout=timeout, user=user)


def encode_chunked_request(choices: ReplayableRandomSource, headers: str, body: bytes) -> bytes:
    """Encode a request with chunked transfer encoding."""
    parts = [b"%x\r\n%b\r\n" % (len(piece), piece) for piece in choices.split_randomly(body, 50)]
    return b"".join((headers.encode(), b"Transfer-Encoding: chunked\r\n\r\n", *parts, b"0\r\n\r\n"))
