"""Test how Kvorum chooses between the compiled modules and their Python sources."""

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
from harness.compiled_module_list import ROOT, list_compiled_modules
from kvorum import compiled_modules
from kvorum._member.api.gateway import jsonpb

PACKAGE_DIR = Path(kvorum.__file__).parent
IS_BUILT = any(PACKAGE_DIR.rglob("*.so")) and not compiled_modules.is_build_stale()

SUBCLASS_PATTERN = re.compile(r"^ *class \w+\(", re.MULTILINE)

needs_build = pytest.mark.skipif(not IS_BUILT, reason="Kvorum is not compiled: run `make setup`")


def probe_compiled_in_use(directory: Path, **environment: str) -> str:
    base_env = {k: v for k, v in os.environ.items() if k != "KVORUM_NO_EXTENSIONS"}
    script = "from kvorum.compiled_modules import is_compiled; print(is_compiled())"
    env = {**base_env, "PYTHONPATH": str(directory), **environment}
    result = subprocess.run(
        [sys.executable, "-c", script], env=env, capture_output=True, text=True, check=True
    )
    return result.stdout.strip()


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of the built package that the test may modify."""
    for library in PACKAGE_DIR.parent.glob("kvorum__mypyc.*.so"):
        shutil.copy2(library, tmp_path)
    shutil.copytree(PACKAGE_DIR, tmp_path / "kvorum")  # copies modification times too
    stamp = tmp_path / "kvorum" / compiled_modules.STAMP_FILE
    if not stamp.exists():  # installed wheels have no stamp file
        stamp.write_text(compiled_modules.format_build_stamp(stamp.parent))
    return tmp_path


@needs_build
def test_compiled_modules_are_used_by_default(checkout: Path):
    assert probe_compiled_in_use(checkout) == "True"


@needs_build
def test_environment_variable_disables_compiled_modules(checkout: Path):
    assert probe_compiled_in_use(checkout, KVORUM_NO_EXTENSIONS="1") == "False"


@needs_build
@pytest.mark.parametrize("source", ["_member/raft/core.py", "_cli/server/main.py"])
def test_editing_source_disables_compiled_modules(checkout: Path, source: str):
    with open(checkout / "kvorum" / source, "a") as file:
        file.write("\n")
    assert probe_compiled_in_use(checkout) == "False"


@needs_build
def test_deleting_source_disables_compiled_modules(checkout: Path):
    (checkout / "kvorum" / "_common" / "gocompat" / "durations.py").unlink()
    assert probe_compiled_in_use(checkout) == "False"


def test_sources_are_used_without_build(tmp_path: Path):
    shutil.copytree(PACKAGE_DIR, tmp_path / "kvorum", ignore=shutil.ignore_patterns("*.so"))
    assert probe_compiled_in_use(tmp_path) == "False"


def test_installed_package_is_never_stale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(compiled_modules, "_PACKAGE_DIR", str(tmp_path))
    assert not compiled_modules.is_build_stale()


def test_interpreted_classes_do_not_subclass_compiled_classes():
    """mypyc does not allow an interpreted class to subclass a compiled one. The mistake is easy to
    miss, because no error is raised until the subclass is instantiated."""
    compiled_names = {".".join(path.with_suffix("").parts[1:]) for path in list_compiled_modules()}
    assert "kvorum._member.raft.core" in compiled_names
    assert "kvorum._common.metrics.definitions" in compiled_names
    violations = []
    for path in PACKAGE_DIR.rglob("*.py"):
        module = ".".join(("kvorum", *path.relative_to(PACKAGE_DIR).with_suffix("").parts))
        text = path.read_text()
        if module in compiled_names or not SUBCLASS_PATTERN.search(text):
            continue
        tree = ast.parse(text)
        imported = {
            alias.asname or alias.name: node.module
            for node in ast.walk(tree)
            if isinstance(node, ast.ImportFrom)
            for alias in node.names
        }
        violations += [
            f"{module}.{node.name}"
            for node in ast.walk(tree)
            if isinstance(node, ast.ClassDef)
            for base in node.bases
            if imported.get(ast.unparse(base)) in compiled_names
        ]
    assert violations == []


def test_compiled_subclasses_of_builtins_have_no_class_attributes():
    """mypyc never initializes class attributes on subclasses of built-in types, so reading such an
    attribute raises AttributeError."""
    violations = [
        f"{path}: {node.name}.{ast.unparse(statement)}"
        for path in list_compiled_modules()
        for node in ast.walk(ast.parse((ROOT / path).read_text()))
        if isinstance(node, ast.ClassDef)
        and any(hasattr(builtins, ast.unparse(base).partition("[")[0]) for base in node.bases)
        for statement in node.body
        if isinstance(statement, ast.Assign | ast.AnnAssign)
    ]
    assert violations == []


@pytest.mark.skipif(not compiled_modules.is_compiled(), reason="only compiled code can leak")
def test_formatting_large_integer_does_not_leak_it():
    member_id = 1 << 63
    references = sys.getrefcount(member_id)
    jsonpb._write_int64(member_id)
    leaked = sys.getrefcount(member_id) - references
    assert leaked == 0
