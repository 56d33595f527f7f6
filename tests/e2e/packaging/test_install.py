"""Install and upgrade Kvorum as docs/start/install.md and the upgrade guide describe."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from importlib.metadata import distributions
from itertools import takewhile
from pathlib import Path
from shutil import copytree, ignore_patterns, rmtree, which
from sysconfig import get_path

import pytest
from packaging.requirements import Requirement
from uv import find_uv_bin

from harness.compiled_module_list import replace_compiled_module_list
from harness.doc_sections import read_command_blocks
from harness.free_ports import find_free_port_pair
from harness.prerequisites import require_prerequisite
from harness.user_project import ROOT
from scripts.release import EXCLUDED_ENV_VARS, copy_sources

MODULES_TO_COMPILE = {"_common": "fair_queue key_ranges"}
"""Compiling all modules takes minutes. The rest are covered by `make setup`, which uses the same
mypy version and also has no access to third-party libraries."""
COMPILE_COMMAND = "KVORUM_COMPILE=1 pip install '.[server]'"
GIT_URL = "https://git.example/kvorum"

pytestmark = pytest.mark.timeout(900)


class Installation:
    """A clone, a virtual environment and an installer's cache."""

    def __init__(self, directory: Path, installer: str) -> None:
        # The name of an unpacked download, which looks like NAME-VERSION to pip.
        self.clone = copy_sources(directory / "kvorum-main")
        setup = self.clone / "setup.py"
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

    def use_uv_projects(self) -> None:
        del self.env["VIRTUAL_ENV"]
        self.env["UV_PYTHON"] = sys.executable
        self.env["PATH"] += f":{Path(find_uv_bin()).parent}"

    def create_uv_project(self, extras: str) -> Path:
        """Return a new project next to the clone, which it depends on."""
        self.use_uv_projects()
        project = self.clone.with_name("app")
        self.run("uv", "init", "--bare", project)
        self.run("uv", "--directory", project, "add", f"../{self.clone.name}{extras}")
        return project

    def leave_clone(self, directory: Path) -> None:
        """Delete the clone, and run further commands in this directory."""
        rmtree(self.clone)
        self.clone = directory

    def run_readme_example(self, *python: str) -> None:
        """Take the lock once. The example then fails, because its input has ended."""
        example = (ROOT / "README.md").read_text().split("```python\n")[1].split("```")[0]
        (self.clone / "app.py").write_text(example)
        output = self.run("sh", "-c", f"{' '.join(python)} app.py < /dev/null || true")
        assert "This process has the lock" in output

    def uninstall(self) -> None:
        self.run(*self.pip, "uninstall", "kvorum", PIP_YES="1")


def read_commands(section: str, block: int = 0) -> list[str]:
    return read_command_blocks("start/install.md", section)[block]


@pytest.fixture
def compiler() -> None:
    require_prerequisite(which("cc") is not None, "there is no C compiler")
    require_prerequisite(
        Path(get_path("include"), "Python.h").exists(), "the Python headers are missing"
    )


@pytest.mark.long
@pytest.mark.usefixtures("compiler")
@pytest.mark.parametrize("installer", ["bundled pip", "newest pip", "uv"])
def test_each_installation_builds_current_sources(tmp_path: Path, installer: str) -> None:
    installation = Installation(tmp_path, installer)
    assert "Compiled: no" in installation.install(KVORUM_COMPILE="0")
    assert installation.install().endswith("Compiled: yes\n")

    modules = ("client.errors", "_cli.server.main", "_common.fair_queue")
    for module in modules:
        installation.change(module)
    installation.uninstall()
    assert "Compiled: yes" in installation.install()
    for module in modules:
        installation.run("python", "-c", f"from kvorum.{module} import UPGRADED")


@pytest.mark.parametrize("installer", ["bundled pip", "uv"])
def test_client_alone_follows_clone(tmp_path: Path, installer: str) -> None:
    installation = Installation(tmp_path, installer)
    installation.env["KVORUM_COMPILE"] = "0"
    installation.run(*installation.pip, "install", ".")
    installation.change("client.errors")
    installation.run(*installation.pip, "install", ".")
    installation.run("python", "-c", "from kvorum.client.errors import UPGRADED")
    with pytest.raises(AssertionError, match="install Kvorum with the extra `server`"):
        installation.run("kvorum", "--version")


@pytest.mark.usefixtures("compiler")
@pytest.mark.parametrize(
    ("extras", "env", "module"),
    [
        ("", {"KVORUM_COMPILE": "0"}, "client.errors"),
        ("[server]", {"KVORUM_COMPILE": "0"}, "_cli.server.main"),
        pytest.param("[server]", {}, "_common.fair_queue", marks=pytest.mark.long),
    ],
    ids=["client", "sources", "compiled"],
)
def test_uv_project_rebuilds_only_after_change(
    tmp_path: Path, extras: str, env: dict[str, str], module: str
) -> None:
    installation = Installation(tmp_path, "uv")
    installation.env |= env
    uv = ("uv", "--directory", installation.create_uv_project(extras))
    installation.run(sys.executable, "-m", "compileall", "src/kvorum/_common")  # as `make run` does
    assert installation.run(*uv, "run", "python", "-c", f"import kvorum.{module}") == ""
    if extras:
        version = installation.run(*uv, "run", "kvorum", "--version")
        assert f"Compiled: {'no' if env else 'yes'}" in version

    installation.change(module)
    check = (*uv, "run", "python", "-c", f"from kvorum.{module} import UPGRADED")
    assert "Building kvorum" in installation.run(*check)
    assert installation.run(*check) == ""


@pytest.mark.long
@pytest.mark.usefixtures("compiler")
def test_uv_project_is_deployed_without_clone(tmp_path: Path) -> None:
    installation = Installation(tmp_path, "uv")
    project = installation.create_uv_project("[server,celery]")
    settings = project / "pyproject.toml"
    settings.write_text(re.sub(r'">=(3\.\d+)"', r'"==\1.*"', settings.read_text()))
    script = " && ".join((f"cd {project}", *read_commands("Build wheels", 2)))
    script = script.replace("../kvorum", f"../{installation.clone.name}")
    installation.run("sh", "-c", script)
    installation.change("_common.fair_queue")
    installation.run("sh", "-c", script)

    release = copytree(project, tmp_path / "releases/1", ignore=ignore_patterns(".venv"))
    rmtree(project)
    installation.clone = installation.clone.rename(tmp_path / "elsewhere")
    run = ("uv", "--directory", release, "run", "--locked")
    assert "Compiled: yes" in installation.run(*run, "kvorum", "--version", CC="missing-cc")
    check = "import celery; from kvorum._common.fair_queue import UPGRADED"
    installation.run(*run, "python", "-c", check)


@pytest.mark.long
@pytest.mark.usefixtures("compiler")
def test_wheels_install_without_clone_or_compiler(tmp_path: Path) -> None:
    installation = Installation(tmp_path, "bundled pip")
    installation.run("sh", "-c", *read_commands("Build wheels"))
    (installation.clone / "wheels").rename(tmp_path / "wheels")
    installation.leave_clone(tmp_path)
    installation.run("sh", "-c", *read_commands("Build wheels", 1), CC="missing-cc")
    assert "Compiled: yes" in installation.run("kvorum", "--version")
    installation.run_readme_example("python")


def test_wheel_requires_no_path_and_none_of_our_names(tmp_path: Path) -> None:
    clone = copy_sources(tmp_path / "clone")
    options = ("--no-deps", "--no-index", "--no-build-isolation", f"--wheel-dir={tmp_path}")
    command = (sys.executable, "-m", "pip", "wheel", *options, clone)
    subprocess.run(command, env=os.environ | {"KVORUM_COMPILE": "0"}, check=True)
    [wheel] = distributions(path=list(map(str, tmp_path.glob("*.whl"))))
    requirements = list(map(Requirement, wheel.requires or ()))
    assert "lmdb" in [one.name for one in requirements]
    assert [one for one in requirements if one.url or "kvorum" in one.name] == []


@pytest.mark.parametrize("tool", ["pip", "uv"])
def test_installation_from_git_can_be_repeated(tmp_path: Path, tool: str) -> None:
    installation = Installation(tmp_path, tool)
    installation.env["KVORUM_COMPILE"] = "0"
    origin = tmp_path / "origin.git"
    installation.run("sh", "-c", "git init && git add .")
    installation.run("git", "-c", "user.name=a", "-c", "user.email=a@example", "commit", "-m", "a")
    installation.run("git", "clone", "--bare", ".", origin)
    (project := tmp_path / "app").mkdir()
    installation.leave_clone(project)
    if tool == "uv":
        installation.use_uv_projects()
        installation.run("uv", "init", "--bare")
    [command] = read_commands(f"With {tool}")
    installation.run("sh", "-c", command.replace(GIT_URL, f"file://localhost{origin}"))

    if tool == "uv":
        rmtree(project / ".venv")
        installation.run_readme_example("uv", "run", "--locked", "python")
    else:
        (project / "requirements.txt").write_text(installation.run("pip", "freeze"))
        installation.uninstall()
        installation.run("pip", "install", "--requirement", "requirements.txt")
        installation.run_readme_example("python")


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
