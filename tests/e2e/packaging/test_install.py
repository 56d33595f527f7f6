"""Install and upgrade from a clone, as docs/start/install.md and the upgrade guide describe."""

from __future__ import annotations

import os
import subprocess
import sys
from itertools import takewhile
from pathlib import Path
from shutil import which
from sysconfig import get_path

import pytest
from uv import find_uv_bin

from scripts.release import EXCLUDED_ENV_VARS, copy_sources
from tests.harness.compiled_module_list import replace_compiled_module_list
from tests.harness.free_ports import find_free_port_pair
from tests.harness.prerequisites import require_prerequisite

MODULES_TO_COMPILE = {"common": "fair_queue key_ranges"}
"""Compiling all modules takes minutes. The rest are covered by `make setup`, which uses the same
mypy version and also has no access to third-party libraries."""
COMPILE_COMMAND = "KVORUM_COMPILE=1 pip install '.[server]'"

pytestmark = pytest.mark.timeout(900)


class Installation:
    """A clone, a virtual environment and an installer's cache."""

    def __init__(self, directory: Path, installer: str) -> None:
        # The name of an unpacked download, which looks like NAME-VERSION to pip.
        self.clone = copy_sources(directory / "kvorum-main")
        setup = self.clone / "packages/server/setup.py"
        setup.write_text(replace_compiled_module_list(setup.read_text(), MODULES_TO_COMPILE))
        venv = directory / "venv"
        self.env = {k: v for k, v in os.environ.items() if k not in EXCLUDED_ENV_VARS} | {
            "PATH": f"{venv / 'bin'}:{os.environ['PATH']}",
            "VIRTUAL_ENV": str(venv),
            "KVORUM_DIR": str(directory / "member"),
            "PIP_CACHE_DIR": str(directory / "cache"),
            "UV_CACHE_DIR": str(directory / "cache"),
            "PIP_COMPILE": "0",  # byte-compiling mypy would take longer than the build
        }
        self.run(sys.executable, "-m", "venv", venv)
        if installer == "newest pip":
            self.run("pip", "install", "--upgrade", "pip")
        self._pip = (find_uv_bin(), "pip") if installer == "uv" else ("pip",)

    def run(self, *command: str | Path, **env: str) -> str:
        result = subprocess.run(
            command, cwd=self.clone, env=self.env | env, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def install(self, **env: str) -> str:
        """Return the output of ``kvorum --version`` afterwards."""
        self.run(*self._pip, "install", ".[server]", **env)
        return self.run("kvorum", "--version")

    def uninstall(self) -> None:
        self.run(*self._pip, "uninstall", "kvorum", "kvorum-server", PIP_YES="1")


@pytest.mark.parametrize("installer", ["bundled pip", "newest pip", "uv"])
def test_each_installation_builds_current_sources(tmp_path: Path, installer: str) -> None:
    require_prerequisite(which("cc") is not None, "there is no C compiler")
    require_prerequisite(
        Path(get_path("include"), "Python.h").exists(), "the Python headers are missing"
    )
    installation = Installation(tmp_path, installer)
    assert "Compiled: no" in installation.install(KVORUM_COMPILE="0")
    assert installation.install().endswith("Compiled: yes\n")

    modules = ("client.errors", "cli.server.main", "common.fair_queue")
    for module in modules:
        with open(installation.clone / f"src/kvorum/{module.replace('.', '/')}.py", "a") as file:
            file.write("UPGRADED = True\n")
    installation.uninstall()
    assert "Compiled: yes" in installation.install()
    for module in modules:
        installation.run("python", "-c", f"from kvorum.{module} import UPGRADED")


def test_server_without_compiler_says_how_to_compile(tmp_path: Path) -> None:
    installation = Installation(tmp_path, "uv")
    with pytest.raises(AssertionError, match="missing C compiler"):
        installation.install(CC="missing-cc", KVORUM_COMPILE="1")
    assert COMPILE_COMMAND in installation.install(CC="false")  # a compiler that fails
    assert COMPILE_COMMAND in installation.install(CC="missing-cc")

    up = ["kvorum", "up", f"--listen=127.0.0.1:{find_free_port_pair()}"]
    with subprocess.Popen(up, env=installation.env, stdout=subprocess.PIPE, text=True) as member:
        try:
            assert member.stdout
            before_ready = takewhile(lambda line: "is ready" not in line, member.stdout)
            assert COMPILE_COMMAND in "".join(before_ready)
            # Ignore the exit code, because a busy machine causes warnings.
            assert COMPILE_COMMAND in installation.run("sh", "-c", "kvorumctl doctor || true")
        finally:
            member.terminate()
