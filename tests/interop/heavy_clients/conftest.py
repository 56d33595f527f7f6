"""Runs each test on Kvorum and, as a control, on etcd 3.7."""

from __future__ import annotations

from pathlib import Path

import pytest


@pytest.fixture(params=["etcd37_binary", "kvorum"], ids=["etcd", "kvorum"])
def server(request: pytest.FixtureRequest) -> Path:
    if request.param != "kvorum" and request.node.get_closest_marker("long"):
        reason = "on a small machine, the largest loads exceed etcd's request timeout of 7 s"
        request.applymarker(pytest.mark.xfail(reason=reason, strict=False))
    binary: Path = request.getfixturevalue(request.param)
    return binary
