"""Sets and clears a server's failpoints through its GOFAIL_HTTP listener."""

from __future__ import annotations

import http.client

from harness.free_ports import free_port
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS


class FailpointClient:
    """Controls one member's failpoints. Create this client before starting the member.

    Call `fetch_names` before setting a failpoint. It looks up the full names, which include a
    package path on some servers.
    """

    def __init__(self, member: MemberProcess) -> None:
        self.port = free_port()
        self.names: dict[str, str] = {}  # short name -> full name
        member.env["GOFAIL_HTTP"] = f"127.0.0.1:{self.port}"

    def _send_request(self, method: str, path: str, body: str = "") -> tuple[int, str]:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=HANG_SECONDS)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def fetch_names(self) -> set[str]:
        """Return the server's failpoint names, or an empty set if the server is not listening for
        failpoint requests."""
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
