"""The modules that docstrings name are where they say."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.harness.project import ROOT

SOURCE: Final = ROOT / "src" / "kvorum"
DOTTED: Final = re.compile(r"`((?:[a-z]\w*\.)+\w+)`")
WORD: Final = re.compile(r"`([a-z]\w*)`")

PATHS: Final = [path for path in sorted(SOURCE.rglob("*.py")) if path.parent.name != "pb"]
MODULES: Final = {path.stem for path in PATHS}


def test_the_modules_that_docstrings_name_are_there() -> None:
    assert sorted({f"{p.relative_to(SOURCE)}: {name}" for p in PATHS for name in _lost(p)}) == []


def test_a_name_that_has_moved_is_found(tmp_path: Path) -> None:
    path = tmp_path / "__init__.py"
    path.write_text(
        '"""`proposer`, `server.apply.nowhere`, ``gone.py``; `errors.Code`, ``self.x``."""'
    )
    assert list(_lost(path)) == ["server.apply.nowhere", "gone.py", "proposer"]


def _lost(path: Path) -> Iterator[str]:
    """Names in a module's docstrings that stand for modules, and lead to none."""
    code, *docstrings = _parts(path.read_text())
    for text in docstrings:
        for name in DOTTED.findall(text):
            if not _leads_somewhere(name, path):
                yield name
    if path.name == "__init__.py" and docstrings:  # it names the modules beside it
        for word in WORD.findall(docstrings[0]):
            beside = path.parent / word
            is_here = beside.is_dir() or _module(beside).exists() or re.search(rf"\b{word}\b", code)
            if word in MODULES and not is_here:
                yield word


def _parts(text: str) -> list[str]:
    """The code, and each docstring."""
    parts = text.split('"""')
    return ["".join(parts[::2]), *parts[1::2]]


def _leads_somewhere(name: str, path: Path) -> bool:
    """A file beside this one, or a name in a package: of this module's own, or from the top. What
    does not begin with a package may be anything: an attribute, say."""
    if name.endswith(".py"):
        return any((folder / name).exists() for folder in (path.parent, SOURCE, SOURCE.parents[1]))
    first, *rest = name.split(".")
    packages = [folder / first for folder in (*path.parents, *SOURCE.glob("*/"), SOURCE.parent)]
    package = next((one for one in packages if (one / "__init__.py").exists()), None)
    while package is not None and package.is_dir() and rest:
        inside = package / rest.pop(0)
        if not (inside.is_dir() or _module(inside).exists()):
            return inside.name in (package / "__init__.py").read_text()
        package = inside
    return True


def _module(place: Path) -> Path:
    return place.with_suffix(".py")
