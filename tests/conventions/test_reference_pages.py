"""Check that the generated reference pages are up to date and complete.

The tests of completeness search the source text, to find what the generator does not know about.
"""

from __future__ import annotations

import re
from collections import Counter

import pytest

from kvorum import client
from kvorum._cli.server.main import COMMANDS
from scripts.reference import MARKER, PAGES, PAGES_DIR, render_page
from scripts.reference.common import SOURCE_DIR


def find_in_sources(package: str, pattern: str) -> list[str]:
    paths = (SOURCE_DIR / package).rglob("*.py")
    names = [name for path in paths for name in re.findall(pattern, path.read_text())]
    assert names, f"{pattern} no longer matches anything"
    return names


def find_on_page(page: str, pattern: str) -> list[str]:
    return re.findall(pattern, (PAGES_DIR / page).read_text(), re.MULTILINE)


@pytest.mark.parametrize("page", PAGES)
def test_page_is_up_to_date(page: str) -> None:
    lines = (PAGES_DIR / page).read_text().splitlines()
    assert lines == render_page(page).splitlines(), "run `make generate`"


def test_every_setting_is_listed() -> None:
    declared = find_in_sources("_member/config", r"= setting\(")
    generated = (PAGES_DIR / "flags.md").read_text().partition(MARKER)[2]
    assert generated.count("\n### ") == len(declared) - 1  # the introduction has --config-file


def test_every_command_and_its_flags_are_listed() -> None:
    words = " ".join(find_on_page("commands.md", r"^(?:### |- \*\*)`(.*?)`")).split()
    assert {*COMMANDS, *find_in_sources("_cli", r'Command\(\s*"([\w-]+)')} <= set(words)
    flags = find_in_sources("_cli", r'(?:Flag\(\s*"|add_argument\(\s*"--)([\w-]+)"')
    assert set(flags) - set(find_on_page("commands.md", r"^ *- `(?:-\w, )?--([\w-]+)")) == {"help"}


def test_every_metric_is_listed() -> None:
    declared = find_in_sources("", r'\.(?:counter|gauge|histogram)(?:_family)?\(\s*"(\w+)"')
    assert set(declared) <= set(find_on_page("metrics.md", r"^- `(\w+)"))


def test_every_client_error_is_listed() -> None:
    exported = (getattr(client, name) for name in client.__all__)
    classes = (value for value in exported if isinstance(value, type))
    names = {value.__name__ for value in classes if issubclass(value, Exception)}
    assert names == set(find_on_page("errors.md", r"^## `(\w+)`"))


def test_every_exit_code_is_listed() -> None:
    pattern = r"\n_?EXIT_\w+(?:: Final)? = (\d+)\n"
    declared = [*find_in_sources("_cli", pattern), *find_in_sources("_common", pattern)]
    assert Counter(find_on_page("exit-codes.md", r"^\| (\d+) ")) == Counter(declared)
