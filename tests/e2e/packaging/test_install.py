"""Install and upgrade from a clone, as docs/start/install.md and the upgrade guide describe."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from itertools import takewhile
from pathlib import Path
from shutil import copytree, ignore_patterns, rmtree, which
from sysconfig import get_path

import pytest
from uv import find_uv_bin

from scripts.release import EXCLUDED_ENV_VARS, copy_sources
from tests.harness.compiled_module_list import replace_compiled_module_list
from tests.harness.free_ports import find_free_port_pair
from tests.harness.prerequisites import require_prerequisite
from tests.harness.user_project import ROOT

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
        self.pip = (find_uv_bin(), "pip") if installer == "uv" else ("pip",)

    def run(self, *command: str | Path, **env: str) -> str:
        """Return the output and the errors."""
        result = subprocess.run(
            command,
            cwd=self.clone,
            env=self.env | env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout
        return result.stdout

    def change(self, module: str) -> None:
        with open(self.clone / f"src/kvorum/{module.replace('.', '/')}.py", "a") as file:
            file.write("UPGRADED = True\n")

    def install(self, **env: str) -> str:
        """Return the output of ``kvorum --version`` afterwards."""
        self.run(*self.pip, "install", ".[server]", **env)
        return self.run("kvorum", "--version")

    def create_uv_project(self, extras: str) -> Path:
        """Return a new project next to the clone, which it depends on."""
        del self.env["VIRTUAL_ENV"]
        self.env["UV_PYTHON"] = sys.executable
        self.env["PATH"] += f":{Path(find_uv_bin()).parent}"
        project = self.clone.with_name("app")
        self.run("uv", "init", "--bare", project)
        self.run("uv", "--directory", project, "add", f"../{self.clone.name}{extras}")
        return project

    def uninstall(self) -> None:
        self.run(*self.pip, "uninstall", "kvorum", "kvorum-server", PIP_YES="1")


@pytest.fixture
def compiler() -> None:
    require_prerequisite(which("cc") is not None, "there is no C compiler")
    require_prerequisite(
        Path(get_path("include"), "Python.h").exists(), "the Python headers are missing"
    )


@pytest.mark.usefixtures("compiler")
@pytest.mark.parametrize("installer", ["bundled pip", "newest pip", "uv"])
def test_each_installation_builds_current_sources(tmp_path: Path, installer: str) -> None:
    installation = Installation(tmp_path, installer)
    assert "Compiled: no" in installation.install(KVORUM_COMPILE="0")
    assert installation.install().endswith("Compiled: yes\n")

    modules = ("client.errors", "cli.server.main", "common.fair_queue")
    for module in modules:
        installation.change(module)
    installation.uninstall()
    assert "Compiled: yes" in installation.install()
    for module in modules:
        installation.run("python", "-c", f"from kvorum.{module} import UPGRADED")


@pytest.mark.parametrize("installer", ["bundled pip", "uv"])
def test_client_alone_follows_clone(tmp_path: Path, installer: str) -> None:
    installation = Installation(tmp_path, installer)
    installation.run(*installation.pip, "install", ".")
    installation.change("client.errors")
    installation.run(*installation.pip, "install", ".")
    installation.run("python", "-c", "from kvorum.client.errors import UPGRADED")


@pytest.mark.usefixtures("compiler")
@pytest.mark.parametrize(
    ("extras", "env", "module"),
    [
        ("", {}, "client.errors"),
        ("[server]", {"KVORUM_COMPILE": "0"}, "cli.server.main"),
        ("[server]", {}, "common.fair_queue"),
    ],
    ids=["client", "sources", "compiled"],
)
def test_uv_project_rebuilds_only_after_change(
    tmp_path: Path, extras: str, env: dict[str, str], module: str
) -> None:
    installation = Installation(tmp_path, "uv")
    installation.env |= env
    uv = ("uv", "--directory", installation.create_uv_project(extras))
    installation.run(sys.executable, "-m", "compileall", "src/kvorum/common")  # as `make run` does
    assert installation.run(*uv, "run", "python", "-c", f"import kvorum.{module}") == ""
    if extras:
        version = installation.run(*uv, "run", "kvorum", "--version")
        assert f"Compiled: {'no' if env else 'yes'}" in version

    installation.change(module)
    check = (*uv, "run", "python", "-c", f"from kvorum.{module} import UPGRADED")
    assert "Building kvorum" in installation.run(*check)
    assert installation.run(*check) == ""


@pytest.mark.usefixtures("compiler")
def test_uv_project_is_deployed_without_clone(tmp_path: Path) -> None:
    installation = Installation(tmp_path, "uv")
    project = installation.create_uv_project("[server,celery]")
    settings = project / "pyproject.toml"
    settings.write_text(re.sub(r'">=(3\.\d+)"', r'"==\1.*"', settings.read_text()))
    commands = re.findall("^    (uv .*)", (ROOT / "docs/start/install.md").read_text(), re.M)
    script = " && ".join((f"cd {project}", "rm -rf wheels", *commands))
    script = script.replace("../kvorum", f"../{installation.clone.name}")
    installation.run("sh", "-c", script)
    installation.change("common.fair_queue")
    installation.run("sh", "-c", script)

    release = copytree(project, tmp_path / "releases/1", ignore=ignore_patterns(".venv"))
    rmtree(project)
    installation.clone = installation.clone.rename(tmp_path / "elsewhere")
    run = ("uv", "--directory", release, "run", "--locked")
    assert "Compiled: yes" in installation.run(*run, "kvorum", "--version", CC="missing-cc")
    check = "import celery; from kvorum.common.fair_queue import UPGRADED"
    installation.run(*run, "python", "-c", check)


@pytest.mark.usefixtures("compiler")
def test_wheels_install_without_compiler(tmp_path: Path) -> None:
    installation = Installation(tmp_path, "bundled pip")
    installation.run("pip", "wheel", "--wheel-dir", "wheels", ".[server]", KVORUM_COMPILE="1")
    command = "pip install --no-index --force-reinstall wheels/*.whl"
    installation.run("sh", "-c", command, CC="missing-cc")
    assert "Compiled: yes" in installation.run("kvorum", "--version")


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
