from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from harness.prerequisites import skip_unless
from harness.simulated_hosts import BASE_ENV
from tests.e2e.upgrade.releases import InstalledRelease, install_release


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


@pytest.fixture(scope="module")
def old_env(pytestconfig: pytest.Config) -> dict[str, str]:
    """The environment in which Python imports the earlier release."""
    option = pytestconfig.getoption("upgrade_sources")
    skip_unless(option is not None, "the upgrade tests need an earlier release: make upgrade")
    sources = Path(option).resolve()
    env = BASE_ENV | {"PYTHONPATH": str(sources)}
    command = [sys.executable, "-c", "import kvorum; print(kvorum.__file__)"]
    assert subprocess.check_output(command, env=env, text=True).startswith(str(sources))
    return env
