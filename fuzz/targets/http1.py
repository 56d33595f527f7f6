"""Fuzzes HTTP/1.1 with unusual paths, methods and headers, and with truncated requests."""

from __future__ import annotations

from typing import Final

from fuzz.fixtures.etcd_kvorum_pair import KvorumEtcdPairFixture
from fuzz.fuzz_case import FuzzCase
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.targets.cross_origin import generate_cross_origin_case
from fuzz.targets.http1_case import ClientCloseMode, Http1Case
from kvorum._member.api.method_table import METHODS

PATHS: Final = (
    *("/", "/health", "/version", "/readyz", "/livez", "/v3", "/v3/", "/v3beta/kv/range"),
    *("/v2/keys", "/debug/vars", "/config/local/log", "*", "", "http://a/version"),
)
GATEWAY_PATHS: Final = tuple(path for rpc in METHODS.values() for path in rpc.gateway_paths)
UNUSUAL_PATH_PARTS: Final = (
    *("/", "//", "%0a", "%0d%0aX:%20a", "%00", "%", "%zz", "%2f", "%2e%2e/", "..", "."),
    *("\u20ac", "%e2%82%ac", "%ff", "\xff", "?", "?a=b&c", "#a", ";", "\\", " ", "\t", "\x01"),
    *("a" * 5_000, "a" * 70_000, "/a" * 500, "+", ":", "[", "{}", '"', "<b>"),
)
VERBS: Final = ("GET", "POST", "HEAD", "OPTIONS", "PUT", "DELETE", "PRI", "CONNECT", "get", "\xff")
MAX_TYPED_PATH_LENGTH: Final = 1_000
"""Requests that use LF instead of CRLF simulate a person typing, so their paths are limited to this
length."""
COMPARED_VERB_COUNT: Final = 6
"""Responses are compared with etcd's only for the first N methods in `VERBS`. The servers are
allowed to handle the remaining methods differently."""
EXTRA_HEADERS: Final = (
    *("Content-Length: 0", "Content-Length: -1", "Content-Length: 5", "Transfer-Encoding: x"),
    *("Transfer-Encoding: chunked", "Expect: 100-continue", "Connection: close", "Host: b"),
    *("Upgrade: h2c", "Upgrade: websocket", "Range: bytes=0-", "Origin: http://a", " a: b", "a"),
    *("Grpc-Timeout: 1x", "Authorization: \xff", "A: " + "b" * 5_000, "A : b", ": b", "A:\x00"),
)


class Http1Target:
    name = "http"
    create_fixture = KvorumEtcdPairFixture

    def generate_case(self, choices: ReplayableRandomSource) -> FuzzCase:
        if choices.percent_chance(5):
            return generate_cross_origin_case(choices)
        path = choices.pick(GATEWAY_PATHS if choices.percent_chance(30) else PATHS)
        for _ in range(choices.int_below(4)):
            offset = len(path) - min(choices.int_below(len(path) + 1), len(path))
            path = path[:offset] + choices.pick(UNUSUAL_PATH_PARTS) + path[offset:]
        verb = choices.pick(VERBS) if choices.percent_chance(20) else "GET"
        headers = (
            [choices.pick(EXTRA_HEADERS) for _ in range(choices.int_below(3))]
            if choices.percent_chance(20)
            else []
        )
        lines = [f"{verb} {path} HTTP/1.1", "Host: a", *headers, "", ""]
        newline = (
            "\n" if choices.percent_chance(10) and len(path) < MAX_TYPED_PATH_LENGTH else "\r\n"
        )
        request = newline.join(lines).encode(
            "utf-8" if choices.percent_chance(50) else "latin-1", "replace"
        )
        if choices.percent_chance(5):
            truncated = request[: choices.int_below(len(request) + 1)]
            close_mode = choices.pick((ClientCloseMode.HALF_CLOSE, ClientCloseMode.RESET))
            return Http1Case((truncated,), verb, close_mode, compared=False)
        is_comparable = verb in VERBS[:COMPARED_VERB_COUNT] and request.isascii() and not headers
        return Http1Case(
            (request,),
            verb,
            ClientCloseMode.HALF_CLOSE if headers else ClientCloseMode.AFTER_RESPONSE,
            compared=is_comparable,
        )
