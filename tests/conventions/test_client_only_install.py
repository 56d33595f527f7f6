"""Checks that the client works without the server's libraries, and that error messages explain how
to install them."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import grimp
import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from harness.user_project import ROOT
from kvorum.server_install_check import SERVER_LIBRARIES
from kvorum.version import VERSION

ETCD3_DIR = ROOT / "packages" / "etcd3"
EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
INSTALL_HINT = "install Kvorum with the extra `server`. In its clone, run: pip install '.[server]'"
MISSING_LIBRARY = (
    "needs the Kvorum server, but its library bcrypt is missing."
    f" To get all of them, {INSTALL_HINT}"
)


def test_client_imports_no_library_of_the_server() -> None:
    graph = grimp.build_graph("kvorum", include_external_packages=True, cache_dir=None)
    for module in ("kvorum", "kvorum.embed"):  # these load the server only when it is used
        for imported in graph.find_modules_directly_imported_by(module):
            graph.remove_import(importer=module, imported=imported)
    for package in ("kvorum.client", "kvorum.recipes", "kvorum.integrations"):
        imported = graph.find_upstream_modules(package, as_package=True)
        # These are only for unusual certificates, and for shared memory, which is optional.
        assert imported.intersection(SERVER_LIBRARIES) <= {"cryptography", "google_crc32c"}, package


def test_check_covers_every_library_of_the_server() -> None:
    names = packages_distributions()
    checked = {canonicalize_name(name) for module in SERVER_LIBRARIES for name in names[module]}
    required = {canonicalize_name(Requirement(line).name) for line in EXTRAS["server"]}
    assert checked == required - {"caio", "protobuf"}  # caio is only for Linux


def test_backup_extra_includes_the_server() -> None:
    assert set(EXTRAS["backup"]) > set(EXTRAS["server"])


def test_no_extra_names_kvorum() -> None:
    names = {Requirement(line).name for lines in EXTRAS.values() for line in lines}
    assert "kvorum" not in map(canonicalize_name, names)


def test_wheels_are_built_with_the_locked_versions() -> None:
    pins = re.findall(r'"(mypy==.*)"', (ROOT / "setup.py").read_text())
    assert pins
    for project in (ROOT, ETCD3_DIR):
        pins += tomllib.loads((project / "pyproject.toml").read_text())["build-system"]["requires"]
    assert set(pins) <= set((ROOT / "requirements.lock").read_text().splitlines())


def test_distributions_and_helm_chart_use_current_version() -> None:
    etcd3 = tomllib.loads((ETCD3_DIR / "pyproject.toml").read_text())["project"]
    assert (etcd3["version"], etcd3["dependencies"]) == (VERSION, [f"kvorum=={VERSION}"])
    assert f"appVersion: {VERSION}\n" in (ROOT / "deploy" / "helm" / "Chart.yaml").read_text()


@pytest.fixture
def client_install(tmp_path: Path) -> Path:
    """A directory in whose `sitecustomize.py` the server's libraries are hidden."""
    hide = f"import sys; sys.modules.update(dict.fromkeys({SERVER_LIBRARIES}))"
    (tmp_path / "sitecustomize.py").write_text(hide)
    return tmp_path


def run_failing_python(client_install: Path, *arguments: str) -> str:
    """Run Python in ``client_install``, expect it to fail, and return its output."""
    result = subprocess.run(
        [sys.executable, "-B", *arguments],
        cwd=client_install,
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(client_install)},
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
    assert output == f"This command {MISSING_LIBRARY}\n"


@pytest.mark.slow
def test_embed_reports_missing_server_only_when_used(client_install: Path) -> None:
    output = run_failing_python(
        client_install, "-c", "from kvorum import *; Client; print('imported'); embed.run"
    )
    assert output.startswith("imported\n")
    assert output.endswith(f"embed.run {MISSING_LIBRARY}\n")


@pytest.mark.slow
def test_factory_reports_missing_server(client_install: Path) -> None:
    output = run_failing_python(client_install, "-c", "from kvorum.testing import Factory")
    assert output.endswith(f"{MISSING_LIBRARY}\n")


@pytest.mark.slow
def test_missing_server_fails_only_tests_that_use_fixtures(client_install: Path) -> None:
    (client_install / "test_it.py").write_text(
        "def test_with(kvorum): pass\ndef test_without(): pass\n"
    )
    output = run_failing_python(
        client_install, "-m", "pytest", "-p", "kvorum.testing.pytest_plugin", "test_it.py"
    )
    assert f"\nThis fixture {MISSING_LIBRARY}\n" in output
    assert "1 passed, 1 error" in output


@pytest.mark.slow
def test_files_of_separate_server_are_never_loaded(tmp_path: Path) -> None:
    ignored = shutil.ignore_patterns("*.so", "__pycache__", "ui")
    package = shutil.copytree(ROOT / "src/kvorum", tmp_path / "kvorum", ignore=ignored)
    (package / "_server.txt").write_text(VERSION)
    (package / "_common" / "key_ranges.so").write_text("compiled from other sources")
    script = "import kvorum.client, kvorum.entry_points; kvorum.entry_points.kvorum()"
    output = run_failing_python(tmp_path, "-c", script)
    assert "`uv sync --reinstall-package kvorum`" in output
    assert output.endswith(f"run `pip uninstall kvorum-server kvorum`, then {INSTALL_HINT}\n")
