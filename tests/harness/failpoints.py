"""Switches a server's named failpoints through its GOFAIL_HTTP listener."""

from __future__ import annotations

import http.client

from tests.harness.member import MemberProcess
from tests.harness.ports import free_port


class FailpointClient:
    """The listener of one member; it must be made before the member starts.

    Ask ``fetch_names`` first: servers may list their points with a package's path in front.
    """

    def __init__(self, member: MemberProcess) -> None:
        self.port = free_port()
        self.names: dict[str, str] = {}  # short name to the name as the server lists it
        member.env["GOFAIL_HTTP"] = f"127.0.0.1:{self.port}"

    def _send_request(self, method: str, path: str, body: str = "") -> tuple[int, str]:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=10.0)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def fetch_names(self) -> set[str]:
        """The names the running server has; empty if it has no listener at all."""
        try:
            status, text = self._send_request("GET", "/")
        except OSError:
            return set()
        assert status == 200, text
        full_names = (line.partition("=")[0] for line in text.splitlines() if line)
        self.names = {name.rpartition("/")[2]: name for name in full_names}
        return set(self.names)

    def set(self, name: str, term: str) -> None:
        status, text = self._send_request("PUT", f"/{self.names[name]}", term)
        assert status == 204, f"{name}={term}: {status} {text}"

    def clear(self, name: str) -> None:
        status, text = self._send_request("DELETE", f"/{self.names[name]}")
        assert status == 204, f"{name}: {status} {text}"
