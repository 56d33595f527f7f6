"""Checks that the client distribution works without the server, and that its error messages explain
how to install the server."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from runpy import run_path

import grimp
import pytest

from kvorum.version import VERSION
from tests.harness.user_project import ROOT

PACKAGE_DIR = ROOT / "src" / "kvorum"
SERVER_DIR = ROOT / "packages" / "server"
ETCD3_DIR = ROOT / "packages" / "etcd3"
is_client_file = run_path(str(SERVER_DIR / "distributions.py"))["is_client_file"]

GUARDED_MODULES = {"kvorum.embed", "kvorum.entry_points", "kvorum.testing"}
"""Client modules that check whether the server is installed before they import it."""

INSTALL_HINT = "In your clone of Kvorum, run: pip install '.[server]'"


def module_to_path(module: str) -> Path:
    path = Path(*module.split(".")[1:])
    return path / "__init__.py" if (PACKAGE_DIR / path).is_dir() else path.with_suffix(".py")


def test_client_distribution_contains_every_module_it_imports() -> None:
    graph = grimp.build_graph("kvorum", cache_dir=None)
    missing = [
        f"{module} imports {imported}"
        for module in graph.modules - GUARDED_MODULES
        if is_client_file(module_to_path(module))
        for imported in {*graph.find_modules_directly_imported_by(module), module.rsplit(".", 1)[0]}
        if not is_client_file(module_to_path(imported))
    ]
    assert missing == []


def test_wheels_are_built_with_the_locked_versions() -> None:
    pins = re.findall(r'"(mypy==.*)"', (SERVER_DIR / "setup.py").read_text())
    assert pins
    for project in (ROOT, SERVER_DIR, ETCD3_DIR):
        pins += tomllib.loads((project / "pyproject.toml").read_text())["build-system"]["requires"]
    assert set(pins) <= set((ROOT / "requirements.lock").read_text().splitlines())


def test_distributions_and_helm_chart_use_current_version() -> None:
    server = tomllib.loads((SERVER_DIR / "pyproject.toml").read_text())
    assert f"kvorum=={VERSION}" in server["project"]["dependencies"]
    etcd3 = tomllib.loads((ETCD3_DIR / "pyproject.toml").read_text())["project"]
    assert (etcd3["version"], etcd3["dependencies"]) == (VERSION, [f"kvorum=={VERSION}"])
    assert f"appVersion: {VERSION}\n" in (ROOT / "deploy" / "helm" / "Chart.yaml").read_text()


@pytest.fixture
def client_install(tmp_path: Path) -> Path:
    """A directory with the client's files, as pip would install them."""
    for path in PACKAGE_DIR.rglob("*.*"):
        file = path.relative_to(PACKAGE_DIR)
        if is_client_file(file) and path.suffix not in (".pyc", ".so"):
            (tmp_path / "kvorum" / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, tmp_path / "kvorum" / file)
    return tmp_path


def run_failing_python(client_install: Path, *arguments: str) -> str:
    """Run Python in ``client_install``, expect it to fail, and return its output."""
    result = subprocess.run(
        [sys.executable, "-B", *arguments],
        cwd=client_install,
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 1
    return result.stdout + result.stderr


@pytest.mark.slow
def test_etcd3_needs_only_the_client(client_install: Path) -> None:
    shutil.copytree(ETCD3_DIR / "src" / "etcd3", client_install / "etcd3")
    assert (
        run_failing_python(
            client_install, "-c", "import etcd3; etcd3.client().close(); exit('done')"
        )
        == "done\n"
    )


@pytest.mark.slow
@pytest.mark.parametrize("command", ["kvorum", "kvorumctl", "kvorumutl"])
def test_command_without_server_prints_install_hint(client_install: Path, command: str) -> None:
    output = run_failing_python(
        client_install, "-c", f"from kvorum.entry_points import {command}; {command}()"
    )
    assert (
        output == f"This command needs the Kvorum server, which is not installed. {INSTALL_HINT}\n"
    )


@pytest.mark.slow
def test_embed_reports_missing_server_only_when_used(client_install: Path) -> None:
    output = run_failing_python(
        client_install, "-c", "from kvorum import *; Client; print('imported'); embed.run"
    )
    assert output.startswith("imported\n")
    assert output.endswith(
        f"embed.run needs the Kvorum server, which is not installed. {INSTALL_HINT}\n"
    )


@pytest.mark.slow
def test_factory_reports_missing_server(client_install: Path) -> None:
    output = run_failing_python(client_install, "-c", "from kvorum.testing import Factory")
    assert output.endswith(f"needs the Kvorum server, which is not installed. {INSTALL_HINT}\n")


@pytest.mark.slow
def test_missing_server_fails_only_tests_that_use_fixtures(client_install: Path) -> None:
    (client_install / "test_it.py").write_text(
        "def test_with(kvorum): pass\ndef test_without(): pass\n"
    )
    output = run_failing_python(
        client_install, "-m", "pytest", "-p", "kvorum.testing.pytest_plugin", "test_it.py"
    )
    assert (
        f"\nThis fixture needs the Kvorum server, which is not installed. {INSTALL_HINT}\n"
        in output
    )
    assert "1 passed, 1 error" in output


@pytest.mark.slow
def test_server_version_mismatch_is_rejected(client_install: Path) -> None:
    (client_install / "kvorum" / "_server.txt").write_text("0.9.0")
    (client_install / "kvorum" / "common" / "key_ranges.so").write_text(
        "compiled from other sources"
    )
    script = "import kvorum.client, kvorum.entry_points; kvorum.entry_points.kvorum()"
    assert (
        f"its version is 0.9.0 and the client's is {VERSION}. {INSTALL_HINT}"
        in run_failing_python(client_install, "-c", script)
    )
