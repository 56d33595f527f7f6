"""The sizes that CONTRIBUTING.md names. What was larger when this test came is listed here, and the
list can only become shorter: an entry that is not needed any more has to go.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import kvorum

FILE_LINES: Final = 700
FUNCTION_LINES: Final = 70
POSITIONAL: Final = 4
"""Parameters that may be given without their name, ``self`` not among them."""

LARGER: Final = frozenset(
    (
        "common/instruments.py: Family __init__ has many parameters",
        "common/log.py: encode_console has many parameters",
        "common/log.py: encode_json has many parameters",
        "member/mvcc/kv.py: encode has many parameters",
        "member/mvcc/store.py: Store _put has many parameters",
        "member/peer/http_connection.py: request_head has many parameters",
        "member/peer/status.py: PeerStatus __init__ has many parameters",
        "member/raft/codec.py: decode_next_entry has many parameters",
        "member/raft/types.py: Entry __init__ has many parameters",
        "member/bootstrap/force_new.py: force_new_cluster has many parameters",
        "member/server/cluster/corruption.py: CorruptionChecks _is_wrong has many parameters",
        "member/server/consensus/proposer.py: Proposal __init__ has many parameters",
    )
)

SOURCE: Final = Path(kvorum.__file__).parent


def test_sizes_are_within_limits() -> None:
    found = set(_too_large())
    assert sorted(found - LARGER) == [], "too large: divide it"
    assert sorted(LARGER - found) == [], "no longer so large: take it off the list"


def _too_large() -> Iterator[str]:
    for path in sorted(SOURCE.rglob("*.py")):
        text = path.read_text()
        name = str(path.relative_to(SOURCE))
        if text.count("\n") > FILE_LINES:
            yield name
        yield from _large_functions(ast.parse(text), f"{name}:")


def _large_functions(scope: ast.AST, name: str) -> Iterator[str]:
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.expr):  # most of the tree, and no function is in it
            continue
        inner = name
        if isinstance(node, ast.ClassDef):
            inner = f"{name} {node.name}"
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            inner = f"{name} {node.name}"
            if _lines(node) > FUNCTION_LINES:
                yield f"{inner} is long"
            if _positional(node) > POSITIONAL:
                yield f"{inner} has many parameters"
        yield from _large_functions(node, inner)


def _lines(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """From the head to the end, without the docstring."""
    first = function.body[0]
    is_text = isinstance(first, ast.Expr) and isinstance(first.value, ast.Constant)
    docstring = (first.end_lineno or 0) - first.lineno + 1 if is_text else 0
    return (function.end_lineno or 0) - function.lineno + 1 - docstring


def _positional(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    arguments = function.args
    names = [argument.arg for argument in (*arguments.posonlyargs, *arguments.args)]
    return len(names) - (names[:1] in (["self"], ["cls"]))
