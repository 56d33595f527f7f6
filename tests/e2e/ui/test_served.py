"""How the files of the dashboard are served."""

from __future__ import annotations

import re
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import pytest

import kvorum
from kvorum.testing import Factory, Member

FILES = Path(kvorum.__file__).parent / "sidecar" / "ui"
BUDGET = 300_000
"""Bytes over the wire, for all that any page needs."""


def get(member: Member, path: str, method: str = "GET", **headers: str) -> HTTPResponse:
    """A response that was read to its end."""
    connection = HTTPConnection(member.host, member.port, timeout=60)
    connection.request(method, path, headers={k.replace("_", "-"): v for k, v in headers.items()})
    response = connection.getresponse()
    response.body = response.read()  # type: ignore[attr-defined]
    connection.close()
    return response


def size(response: HTTPResponse) -> int:
    return len(response.body)  # type: ignore[attr-defined]


def test_the_page_runs_no_code_but_its_own(host: Member) -> None:
    response = get(host, "/ui/")
    policy = str(response.headers["Content-Security-Policy"])
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    assert "frame-ancestors 'none'" in policy
    # There is no way to anywhere else.
    assert not re.search(r"https?:|\*", policy)
    assert response.headers["Referrer-Policy"] == "no-referrer"
    assert response.headers["X-Content-Type-Options"] == "nosniff"
    assert response.headers["Set-Cookie"] is None


def test_all_files_together_are_small(host: Member) -> None:
    served = [path for path in FILES.rglob("*") if path.suffix not in ("", ".txt")]
    whole = 0
    for path in served:
        response = get(host, f"/ui/{path.relative_to(FILES)}", Accept_Encoding="gzip")
        assert response.status == 200, path
        whole += size(response)
    assert whole < BUDGET


def test_a_file_is_sent_once(host: Member) -> None:
    first = get(host, "/ui/app.js")
    assert size(first) == (FILES / "app.js").stat().st_size
    assert get(host, "/ui/app.js", Accept_Encoding="gzip;q=0").headers["Content-Encoding"] is None
    again = get(host, "/ui/app.js", If_None_Match=str(first.headers["ETag"]))
    assert (again.status, size(again)) == (304, 0)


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
def test_what_is_not_there(host: Member, method: str, path: str, status: int) -> None:
    assert get(host, path, method).status == status


def test_it_can_be_turned_off(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(ui="off") as member:
        assert get(member, "/ui/").status == 404
