"""Test how the dashboard's static files are served."""

from __future__ import annotations

import re
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import pytest

import kvorum
from kvorum.testing import Factory, Member

pytestmark = pytest.mark.realtime

STATIC_DIR = Path(kvorum.__file__).parent / "_operations" / "sidecar" / "ui"
MAX_TOTAL_BYTES = 300_000
"""Limit on the combined transfer size of all dashboard files."""


def send_request(member: Member, path: str, method: str = "GET", **headers: str) -> HTTPResponse:
    """Send a request and return the response. The content is stored in the response's ``body``
    attribute."""
    connection = HTTPConnection(member.host, member.port, timeout=60)
    connection.request(method, path, headers={k.replace("_", "-"): v for k, v in headers.items()})
    response = connection.getresponse()
    response.body = response.read()
    connection.close()
    return response


def get_body_size(response: HTTPResponse) -> int:
    return len(response.body)


def test_dashboard_has_strict_security_headers(shared_member: Member) -> None:
    response = send_request(shared_member, "/ui/")
    policy = str(response.headers["Content-Security-Policy"])
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    assert "frame-ancestors 'none'" in policy
    # The policy allows no other origins.
    assert not re.search(r"https?:|\*", policy)
    assert response.headers["Referrer-Policy"] == "no-referrer"
    assert response.headers["X-Content-Type-Options"] == "nosniff"
    assert response.headers["Set-Cookie"] is None


def test_total_size_is_within_budget(shared_member: Member) -> None:
    paths = [path for path in STATIC_DIR.rglob("*") if path.suffix not in ("", ".txt")]
    total = 0
    for path in paths:
        response = send_request(
            shared_member, f"/ui/{path.relative_to(STATIC_DIR)}", Accept_Encoding="gzip"
        )
        assert response.status == 200, path
        total += get_body_size(response)
    assert total < MAX_TOTAL_BYTES


def test_matching_etag_returns_not_modified(shared_member: Member) -> None:
    first = send_request(shared_member, "/ui/app.js")
    assert get_body_size(first) == (STATIC_DIR / "app.js").stat().st_size
    assert (
        send_request(shared_member, "/ui/app.js", Accept_Encoding="gzip;q=0").headers[
            "Content-Encoding"
        ]
        is None
    )
    revalidated = send_request(
        shared_member, "/ui/app.js", If_None_Match=str(first.headers["ETag"])
    )
    assert (revalidated.status, get_body_size(revalidated)) == (304, 0)


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/ui", 307),
        ("GET", "/ui/nothing.js", 404),
        ("GET", "/ui/../version.py", 404),
        ("GET", "/ui/%2e%2e/version.py", 404),
        ("POST", "/ui/", 405),
    ],
)
def test_invalid_requests_are_redirected_or_rejected(
    shared_member: Member, method: str, path: str, status: int
) -> None:
    assert send_request(shared_member, path, method).status == status


def test_dashboard_can_be_disabled(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(ui="off") as member:
        assert send_request(member, "/ui/").status == 404
