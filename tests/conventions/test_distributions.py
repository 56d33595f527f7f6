"""The client's distribution works without the server's, and says what is missing."""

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
from tests.harness.project import ROOT

PACKAGE = ROOT / "src" / "kvorum"
in_client = run_path(str(ROOT / "server" / "distributions.py"))["in_client"]

GUARDED = {"kvorum.embed", "kvorum.scripts", "kvorum.testing.members"}
"""Modules of the client that import the server, but only after checking that it is installed."""

HOW = "Run: pip install 'kvorum[server]'"


def file_of(module: str) -> Path:
    path = Path(*module.split(".")[1:])
    return path / "__init__.py" if (PACKAGE / path).is_dir() else path.with_suffix(".py")


def test_the_client_has_every_module_that_it_imports() -> None:
    graph = grimp.build_graph("kvorum", cache_dir=None)
    missing = [
        f"{module} imports {imported}"
        for module in graph.modules - GUARDED
        if in_client(file_of(module))
        for imported in {*graph.find_modules_directly_imported_by(module), module.rsplit(".", 1)[0]}
        if not in_client(file_of(imported))
    ]
    assert missing == []


def test_wheels_are_built_with_the_locked_versions() -> None:
    pins = re.findall(r'"(mypy==.*)"', (ROOT / "server" / "setup.py").read_text())
    assert pins
    for project in (ROOT, ROOT / "server", ROOT / "compat"):
        pins += tomllib.loads((project / "pyproject.toml").read_text())["build-system"]["requires"]
    assert set(pins) <= set((ROOT / "requirements.lock").read_text().splitlines())


def test_the_other_distributions_and_the_chart_name_this_version() -> None:
    server = tomllib.loads((ROOT / "server" / "pyproject.toml").read_text())
    assert f"kvorum=={VERSION}" in server["project"]["dependencies"]
    etcd3 = tomllib.loads((ROOT / "compat" / "pyproject.toml").read_text())["project"]
    assert (etcd3["version"], etcd3["dependencies"]) == (VERSION, [f"kvorum=={VERSION}"])
    assert f"appVersion: {VERSION}\n" in (ROOT / "deploy" / "helm" / "Chart.yaml").read_text()


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A directory with the client's files, as pip would install them."""
    for path in PACKAGE.rglob("*.*"):
        file = path.relative_to(PACKAGE)
        if in_client(file) and path.suffix not in (".pyc", ".so"):
            (tmp_path / "kvorum" / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, tmp_path / "kvorum" / file)
    return tmp_path


def run(site: Path, *arguments: str) -> str:
    """Run Python in ``site``, expect it to fail, and return its output."""
    done = subprocess.run(
        [sys.executable, "-B", *arguments],
        cwd=site,
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    return done.stdout + done.stderr


@pytest.mark.slow
def test_etcd3_needs_only_the_client(site: Path) -> None:
    shutil.copytree(ROOT / "compat" / "src" / "etcd3", site / "etcd3")
    assert run(site, "-c", "import etcd3; etcd3.client().close(); exit('done')") == "done\n"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["kvorum", "kvorumctl", "kvorumutl"])
def test_a_command_says_how_to_install_the_server(site: Path, command: str) -> None:
    output = run(site, "-c", f"from kvorum.scripts import {command}; {command}()")
    assert output == f"This command needs the Kvorum server, which is not installed. {HOW}\n"


@pytest.mark.slow
def test_embed_says_so_only_when_it_is_used(site: Path) -> None:
    output = run(site, "-c", "from kvorum import *; Client; print('imported'); embed.run")
    assert output.startswith("imported\n")
    assert output.endswith(f"embed.run needs the Kvorum server, which is not installed. {HOW}\n")


@pytest.mark.slow
def test_only_tests_that_use_a_fixture_fail(site: Path) -> None:
    (site / "test_it.py").write_text("def test_with(kvorum): pass\ndef test_without(): pass\n")
    output = run(site, "-m", "pytest", "-p", "kvorum.testing.plugin", "test_it.py")
    assert f"\nThis fixture needs the Kvorum server, which is not installed. {HOW}\n" in output
    assert "1 passed, 1 error" in output


@pytest.mark.slow
def test_a_server_of_another_version_is_not_used(site: Path) -> None:
    (site / "kvorum" / "_server.txt").write_text("0.9.0")
    (site / "kvorum" / "common" / "keyranges.so").write_text("compiled from other sources")
    program = "import kvorum.client, kvorum.scripts; kvorum.scripts.kvorum()"
    assert f"its version is 0.9.0 and the client's is {VERSION}. {HOW}" in run(site, "-c", program)
