"""Copy docstrings into the pages of the Python API, so that they can be read in a clone.

Only the site expands a directive such as ``::: kvorum.embed.local``. So each one is followed by a
link to the source and a quoted docstring, which `scripts.repository_links` hides on the site.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from typing import Any, Final

import yaml

from scripts.reference.common import SOURCE_DIR

DIRECTIVE: Final = re.compile(
    r"^(::: (.+)\n(?:    options: (.+)\n)?)(?:\nSource: .+\n)?(?:\n(?:>.*\n)+)?", re.MULTILINE
)
"""A directive with its name and options, and what has been generated below it."""
FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)


def fill_directives(page: str) -> str:
    return DIRECTIVE.sub(_render_directive, page)


def _render_directive(match: re.Match[str]) -> str:
    directive, name, options = match.groups()
    value = inspect.unwrap(pkgutil.resolve_name(name))
    path = _get_path(value)
    text = "\n\n".join(filter(None, _describe(name, value, yaml.safe_load(options or "{}"))))
    quote = "".join(f"> {line}".rstrip() + "\n" for line in text.splitlines())
    return f"{directive}\nSource: [`kvorum/{path}`](../../src/kvorum/{path})\n\n{quote}"


def _describe(name: str, value: Any, options: dict[str, Any]) -> Iterator[str]:
    node = _find_definition(value)
    is_function = isinstance(node, FUNCTIONS)
    yield f"**`{_format_signature(node) if is_function else name.rpartition('.')[2]}`**"
    docstring = (ast.get_docstring(node) or "").replace("``", "`")
    yield docstring.replace("\n::\n\n", "\n").replace("::\n", ":\n")
    if isinstance(node, ast.ClassDef):
        members: dict[str, str] = {}
        for owner in value.__mro__ if options.get("inherited_members") else [value]:
            if owner.__module__.startswith("kvorum."):
                members = dict(_list_members(_find_definition(owner))) | members
        wanted = options.get("members", members) or ()  # `false` selects none
        yield "\n".join(item for key, item in members.items() if key in wanted)


def _list_members(owner: Any) -> Iterator[tuple[str, str]]:
    """Yield each public member's name, and a list item with its docstring's first paragraph."""
    for node, following in pairwise([*owner.body, None]):
        if isinstance(node, FUNCTIONS):
            name, label, text = node.name, _format_signature(node), ast.get_docstring(node) or ""
        elif isinstance(node, ast.AnnAssign):
            name = label = ast.unparse(node.target)
            is_documented = isinstance(following, ast.Expr)
            text = ast.literal_eval(following.value) if is_documented else ""
        else:
            continue
        summary = " ".join(text.partition("\n\n")[0].replace("``", "`").split()).rstrip(":")
        if name == "__init__" or not name.startswith("_"):
            yield name, f"- `{label.replace('__init__', owner.name)}` {summary}".rstrip()


def _format_signature(node: Any) -> str:
    """Leave out the types, which would make a single line hard to read."""
    if {"property", "cached_property"} & set(map(ast.unparse, node.decorator_list)):
        return str(node.name)
    for argument in ast.walk(node.args):
        if isinstance(argument, ast.arg):
            argument.annotation = None
    arguments = re.sub(r"^(self|cls)\b(, )?(/(, )?)?", "", ast.unparse(node.args))
    return f"{node.name}({arguments})"


def _get_path(value: Any) -> str:
    return inspect.getfile(value).rpartition("/kvorum/")[2]


def _find_definition(value: Any) -> Any:
    """Return the syntax tree of a module, class or function. Overloads precede the definition."""
    module = _parse(_get_path(value))
    if inspect.ismodule(value):
        return module
    return [node for node in module.body if getattr(node, "name", "") == value.__name__][-1]


@cache
def _parse(path: str) -> ast.Module:
    return ast.parse((SOURCE_DIR / path).read_text())
