"""Import the fixtures under test, so that they work even if the plugin is not installed."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.user_project import TempUserProject
from kvorum.testing.pytest_plugin import kvorum, kvorum_cluster, kvorum_factory


@pytest.fixture
def project(tmp_path: Path) -> TempUserProject:
    return TempUserProject(tmp_path)


__all__ = ["kvorum", "kvorum_cluster", "kvorum_factory", "project"]
