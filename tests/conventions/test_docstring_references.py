"""Checks that the modules referenced in docstrings exist."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from harness.user_project import ROOT

SOURCE_DIR: Final = ROOT / "src" / "kvorum"
DOTTED_NAME_PATTERN: Final = re.compile(r"`((?:[a-z]\w*\.)+\w+)`")
BARE_NAME_PATTERN: Final = re.compile(r"`([a-z]\w*)`")

SOURCE_FILES: Final = [
    path for path in sorted(SOURCE_DIR.rglob("*.py")) if path.parent.name != "pb"
]
MODULE_NAMES: Final = {path.stem for path in SOURCE_FILES}


def test_modules_referenced_in_docstrings_exist() -> None:
    assert (
        sorted(
            {
                f"{p.relative_to(SOURCE_DIR)}: {name}"
                for p in SOURCE_FILES
                for name in _find_broken_references(p)
            }
        )
        == []
    )


def test_stale_module_reference_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "__init__.py"
    path.write_text(
        '"""`proposer`, `server.apply.nowhere`, ``gone.py``; `errors.Code`, ``self.x``."""'
    )
    assert list(_find_broken_references(path)) == ["server.apply.nowhere", "gone.py", "proposer"]


def _find_broken_references(path: Path) -> Iterator[str]:
    """Yield the broken module references in a file's docstrings."""
    code, *docstrings = _split_code_and_docstrings(path.read_text())
    for text in docstrings:
        for name in DOTTED_NAME_PATTERN.findall(text):
            if not _is_valid_reference(name, path):
                yield name
    if path.name == "__init__.py" and docstrings:  # a package docstring lists its modules
        for word in BARE_NAME_PATTERN.findall(docstrings[0]):
            sibling = path.parent / word
            exists = (
                sibling.is_dir()
                or _with_py_suffix(sibling).exists()
                or re.search(rf"\b{word}\b", code)
            )
            if word in MODULE_NAMES and not exists:
                yield word


def _split_code_and_docstrings(text: str) -> list[str]:
    """Return a list whose first item is the code with its docstrings removed. The remaining items
    are the docstrings."""
    parts = text.split('"""')
    return ["".join(parts[::2]), *parts[1::2]]


def _is_valid_reference(name: str, path: Path) -> bool:
    """Return whether a file name or dotted name can be resolved relative to ``path`` or the source
    root. If the first part of a dotted name is not a package, the name may refer to an attribute,
    so it is accepted."""
    if name.endswith(".py"):
        return any(
            (directory / name).exists()
            for directory in (path.parent, SOURCE_DIR, SOURCE_DIR.parents[1])
        )
    first, *rest = name.split(".")
    packages = [
        directory / first
        for directory in (*path.parents, *SOURCE_DIR.glob("*/"), SOURCE_DIR.parent)
    ]
    package = next(
        (candidate for candidate in packages if (candidate / "__init__.py").exists()), None
    )
    while package is not None and package.is_dir() and rest:
        child = package / rest.pop(0)
        if not (child.is_dir() or _with_py_suffix(child).exists()):
            return child.name in (package / "__init__.py").read_text()
        package = child
    return True


def _with_py_suffix(path: Path) -> Path:
    return path.with_suffix(".py")
