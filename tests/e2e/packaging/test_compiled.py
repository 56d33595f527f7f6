"""Which of the two runs: the compiled modules or the sources."""

from __future__ import annotations

import ast
import builtins
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import kvorum
from kvorum import compiled
from tests.harness.hot import ROOT, hot_modules

PACKAGE = Path(kvorum.__file__).parent
BUILT = any(PACKAGE.rglob("*.so")) and not compiled.is_stale()

SUBCLASS = re.compile(r"^ *class \w+\(", re.MULTILINE)

needs_build = pytest.mark.skipif(not BUILT, reason="the hot modules are not compiled here")


def in_use(folder: Path, **environment: str) -> str:
    plain = {k: v for k, v in os.environ.items() if k != "KVORUM_PLAIN"}
    script = "from kvorum import compiled; print(compiled.in_use())"
    env = {**plain, "PYTHONPATH": str(folder), **environment}
    done = subprocess.run(
        [sys.executable, "-c", script], env=env, capture_output=True, text=True, check=True
    )
    return done.stdout.strip()


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of the package as it was built, to be edited."""
    for built in PACKAGE.parent.glob("kvorum__mypyc.*.so"):
        shutil.copy2(built, tmp_path)
    shutil.copytree(PACKAGE, tmp_path / "kvorum")  # copies modification times too
    stamp = tmp_path / "kvorum" / compiled.STAMP
    if not stamp.exists():  # an installed wheel has none
        stamp.write_text(compiled.stamp(stamp.parent))
    return tmp_path


@needs_build
def test_what_was_compiled_is_used(checkout: Path):
    assert in_use(checkout) == "True"


@needs_build
def test_the_sources_are_used_on_request(checkout: Path):
    assert in_use(checkout, KVORUM_PLAIN="1") == "False"


@needs_build
@pytest.mark.parametrize("source", ["member/raft/core.py", "commands/cli/server.py"])
def test_an_edit_brings_the_sources_back(checkout: Path, source: str):
    with open(checkout / "kvorum" / source, "a") as file:
        file.write("\n")
    assert in_use(checkout) == "False"


@needs_build
def test_a_source_that_is_gone_brings_the_sources_back(checkout: Path):
    (checkout / "kvorum" / "common" / "durations.py").unlink()
    assert in_use(checkout) == "False"


def test_without_a_build_the_sources_are_used(tmp_path: Path):
    shutil.copytree(PACKAGE, tmp_path / "kvorum", ignore=shutil.ignore_patterns("*.so"))
    assert in_use(tmp_path) == "False"


def test_an_installed_package_is_never_stale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(compiled, "_ROOT", str(tmp_path))
    assert not compiled.is_stale()


def test_no_class_is_made_of_a_compiled_one_elsewhere():
    """mypyc's classes have no subclasses outside; what tries fails only when it is first made."""
    hot = {".".join(path.with_suffix("").parts[1:]) for path in hot_modules()}
    assert "kvorum.member.raft.core" in hot
    assert "kvorum.common.telemetry" in hot
    wrong = []
    for path in PACKAGE.rglob("*.py"):
        module = ".".join(("kvorum", *path.relative_to(PACKAGE).with_suffix("").parts))
        text = path.read_text()
        if module in hot or not SUBCLASS.search(text):
            continue
        tree = ast.parse(text)
        imported = {
            alias.asname or alias.name: node.module
            for node in ast.walk(tree)
            if isinstance(node, ast.ImportFrom)
            for alias in node.names
        }
        wrong += [
            f"{module}.{node.name}"
            for node in ast.walk(tree)
            if isinstance(node, ast.ClassDef)
            for base in node.bases
            if imported.get(ast.unparse(base)) in hot
        ]
    assert wrong == []


def test_no_kind_of_dict_has_attributes_from_its_class():
    """Compiled, nobody would set them: to read one is an AttributeError."""
    wrong = [
        f"{path}: {node.name}.{ast.unparse(line)}"
        for path in hot_modules()
        for node in ast.walk(ast.parse((ROOT / path).read_text()))
        if isinstance(node, ast.ClassDef)
        and any(hasattr(builtins, ast.unparse(base).partition("[")[0]) for base in node.bases)
        for line in node.body
        if isinstance(line, ast.Assign | ast.AnnAssign)
    ]
    assert wrong == []
