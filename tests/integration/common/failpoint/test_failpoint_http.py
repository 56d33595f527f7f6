"""Tests for the HTTP API that enables and disables failpoints."""

from __future__ import annotations

import http.client
import os
import subprocess
import sys
import urllib.request
from collections.abc import Iterator

import pytest

from harness.polling import HANG_SECONDS
from kvorum._common import failpoint, failpoint_http

pytestmark = pytest.mark.realtime

FAILPOINT_NAME = "walBeforeSync"


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    server = failpoint_http.start_failpoint_server("127.0.0.1:0")
    yield server.server_address[1]
    server.shutdown()
    server.server_close()


@pytest.fixture
def client(port: int) -> Iterator[http.client.HTTPConnection]:
    failpoint.disable_all()
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_SECONDS)
    yield connection
    connection.close()
    failpoint.disable_all()


def send_request(
    client: http.client.HTTPConnection, method: str, path: str, body: str = ""
) -> tuple[int, str]:
    client.request(method, path, body.encode())
    response = client.getresponse()
    return response.status, response.read().decode()


def test_failpoint_can_be_enabled_counted_and_disabled(client: http.client.HTTPConnection) -> None:
    assert send_request(client, "PUT", f"/{FAILPOINT_NAME}", 'return("x")') == (204, "")
    assert failpoint.hit(FAILPOINT_NAME) == "x"
    assert send_request(client, "GET", f"/{FAILPOINT_NAME}") == (200, 'return("x")\n')
    assert send_request(client, "GET", f"/{FAILPOINT_NAME}/count") == (200, "1")
    assert send_request(client, "DELETE", f"/{FAILPOINT_NAME}") == (204, "")
    assert failpoint.hit(FAILPOINT_NAME) is None
    assert not failpoint.active


def test_root_path_lists_all_failpoints(client: http.client.HTTPConnection) -> None:
    send_request(client, "PUT", f"/{FAILPOINT_NAME}", "off")
    status, text = send_request(client, "GET", "/")
    lines = text.splitlines()
    assert status == 200
    assert len(lines) == len(failpoint.NAMES)
    assert lines == sorted(lines)
    assert f"{FAILPOINT_NAME}=off" in lines
    assert "walAfterSync=" in lines


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "text"),
    [
        ("PUT", "/nope", "off", 400, "fail to set failpoint: failpoint: failpoint does not exist"),
        (
            "PUT",
            f"/{FAILPOINT_NAME}",
            "nonsense",
            400,
            "fail to set failpoint: failpoint: cannot parse",
        ),
        ("PUT", "/failpoints", "nonsense", 400, "fail to parse failpoint: bad failpoint"),
        ("PUT", f"/{FAILPOINT_NAME}", "x" * 65537, 400, "failed ReadAll in PUT"),
        ("GET", "/nope", "", 404, "failed to GET: failpoint: failpoint does not exist"),
        ("GET", "/nope/count", "", 404, "failed to GET: failpoint: failpoint does not exist"),
        ("GET", f"/{FAILPOINT_NAME}", "", 404, "failed to GET: failpoint: failpoint is disabled"),
        (
            "GET",
            f"/{FAILPOINT_NAME}/count",
            "",
            500,
            "failed to GET: failpoint: failpoint is disabled",
        ),
        ("DELETE", "/nope", "", 400, "failed to delete failpoint"),
        ("DELETE", f"/{FAILPOINT_NAME}", "", 400, "failed to delete failpoint"),
        ("POST", f"/{FAILPOINT_NAME}", "off", 405, "Method not allowed"),
    ],
)
def test_invalid_requests_are_rejected(
    client: http.client.HTTPConnection, method: str, path: str, body: str, status: int, text: str
) -> None:
    response = send_request(client, method, path, body)
    assert response[0] == status
    assert response[1].startswith(text)
    assert not failpoint.active


FAILPOINT_LOOP_SCRIPT = """
import sys
from kvorum._common import failpoint, failpoint_http
server = failpoint_http.start_failpoint_server("127.0.0.1:0")
print(server.server_address[1], flush=True)
while True:
    if failpoint.active:
        failpoint.hit("walBeforeSync")
"""


def test_response_is_sent_before_enabled_panic_fires() -> None:
    process = subprocess.Popen(
        [sys.executable, "-c", FAILPOINT_LOOP_SCRIPT],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={"PATH": os.environ["PATH"]},
        text=True,
    )
    assert process.stdout is not None
    port = int(process.stdout.readline())
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/{FAILPOINT_NAME}", data=b"panic", method="PUT"
    )
    try:
        with urllib.request.urlopen(request, timeout=HANG_SECONDS) as response:
            assert response.status == 204
        _, stderr = process.communicate(timeout=HANG_SECONDS)
    finally:
        process.kill()
    assert process.returncode == 2
    assert stderr.startswith("panic: failpoint panic: {}")
