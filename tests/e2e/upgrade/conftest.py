from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.upgrade.releases import InstalledRelease, install_release
from tests.harness.prerequisites import skip_unless


@pytest.fixture(scope="session")
def releases(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> tuple[InstalledRelease, InstalledRelease]:
    """The earlier release and the new one."""
    wheel_dirs = pytestconfig.getoption("upgrade_wheels")
    skip_unless(wheel_dirs is not None, "the upgrade tests need wheels: make upgrade")
    old, new = (
        install_release(Path(path).resolve(), tmp_path_factory.mktemp("v")) for path in wheel_dirs
    )
    assert old.read_installed_files() != new.read_installed_files(), (
        "both directories contain the same code"
    )
    return old, new
