"""Runs each test on Kvorum and, as a control, on etcd 3.7."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.member_process import MemberProcess


@pytest.fixture(params=[pytest.param("etcd37_binary", id="etcd", marks=pytest.mark.long), "kvorum"])
def server(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Path:
    # Otherwise, each of a member's processes would count the fork server's memory as its own.
    monkeypatch.setattr(MemberProcess, "may_fork", not request.node.get_closest_marker("long"))
    if request.param != "kvorum" and request.node.get_closest_marker("long"):
        reason = "on a small machine, these loads can exceed etcd's request timeout of 7 s"
        request.applymarker(pytest.mark.xfail(reason=reason, strict=False))
    binary: Path = request.getfixturevalue(request.param)
    return binary
