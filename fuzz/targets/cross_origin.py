"""Generates browser requests from same-origin and cross-origin web pages."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.server_processes import Server
from fuzz.targets.http1_case import Http1Case

LOCAL_HOSTS: Final = ("127.0.0.1", "localhost", "a.localhost", "[::1]")
"""Host names that can only refer to this machine."""
UNTRUSTED_HOSTS: Final = ("a.example", "localhost.example", "127.0.0.1.example", "")
"""Host names that an attacker could own and point at a member."""
RANGE_BODY: Final = b'{"key":"YQ=="}'


@dataclass(frozen=True, slots=True)
class CrossOriginCase:
    """A request from a web page that was loaded from `origin`. `host` is the host name that the
    page uses to reach the member."""

    origin: str
    host: str

    @property
    def description(self) -> str:
        return f"a page from {self.origin or 'nowhere'} calls {self.host}"

    def run(self, server: Server) -> Any:
        return self._build_http_case(server.port).run(server)

    def _build_http_case(self, port: int) -> Http1Case:
        lines = (
            "POST /v3/kv/range HTTP/1.1",
            f"Host: {self.host}:{port}",
            f"Origin: {f'http://{self.origin}:{port}' if self.origin else 'null'}",
            f"Content-Length: {len(RANGE_BODY)}",
        )
        return Http1Case(("\r\n".join((*lines, "", "")).encode() + RANGE_BODY,))

    def describe_mismatch(self, expected: Any, actual: Any) -> str:
        """Check that Kvorum accepts requests only from its own origin. etcd's response is ignored,
        because etcd accepts requests from any origin."""
        is_trusted = self.origin == self.host and self.origin in LOCAL_HOSTS
        if isinstance(actual, str) or (actual.status == 200) == is_trusted:
            return ""
        return (
            f"{'a trusted' if is_trusted else 'an untrusted'} page gets {actual.status}\n{actual}"
        )

    def format_reproducer(self) -> str:
        return self._build_http_case(2379).format_reproducer()


def generate_cross_origin_case(choices: ReplayableRandomSource) -> CrossOriginCase:
    origin = choices.pick(LOCAL_HOSTS if choices.percent_chance(30) else UNTRUSTED_HOSTS)
    return CrossOriginCase(
        origin, origin if origin and choices.percent_chance(70) else choices.pick(LOCAL_HOSTS)
    )
