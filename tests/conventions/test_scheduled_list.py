"""Checks the list of tests that do not run on every push."""

from tests.harness.pytest_plugin import SCHEDULED_FILE


def test_every_line_names_an_existing_path() -> None:
    lines = [line for line in SCHEDULED_FILE.read_text().splitlines() if line and line[0] != "#"]
    prefixes = [line.rpartition("% ")[2] for line in lines]
    paths = [prefix.partition("::")[0].partition("*")[0] for prefix in prefixes]
    assert [path for path in paths if not (SCHEDULED_FILE.parent / path).exists()] == []
