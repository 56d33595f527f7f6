"""Checks the entries of ``expected_failures.toml``."""

from __future__ import annotations

import re
from itertools import permutations

import pytest

from harness.user_project import ROOT
from tests.suites.conformance.outcomes import evaluate_output, is_within, load_expected_failures
from tests.suites.conformance.suites import SUITES

parametrize_servers = pytest.mark.parametrize("server", ["kvorum", "etcd"])


def list_anchors(page: str) -> list[str]:
    headings = re.findall(
        r"^#+ (.+)", (ROOT / "docs" / "evaluate" / page).read_text(), re.MULTILINE
    )
    return [re.sub(r"[ -]+", "-", re.sub(r"[^\w -]", "", text.lower())) for text in headings]


@parametrize_servers
def test_links_point_to_existing_sections(server: str) -> None:
    for failure in load_expected_failures(server):
        page, _, anchor = failure.link.partition("#")
        assert anchor in list_anchors(page), failure.link


@parametrize_servers
def test_entries_name_a_suite_and_a_cause(server: str) -> None:
    for failure in load_expected_failures(server):
        assert all(test.partition("/Test")[0] in SUITES for test in failure.tests), failure
        assert not re.search(failure.output, ""), failure


@parametrize_servers
def test_entries_do_not_overlap(server: str) -> None:
    tests = [test for failure in load_expected_failures(server) for test in failure.tests]
    assert not [pair for pair in permutations(tests, 2) if is_within(*pair)]


@pytest.mark.parametrize("missing", ["go_a go_b", "etcd_a go_b", "go_a grpc_b"])
def test_only_go_metrics_may_be_missing(missing: str) -> None:
    output = "".join(f"Some metrics are missing: [{names}]\n" for names in ("go_a", missing))
    output += "--- FAIL: TestNoMetricsMissing (1s)"
    expected = load_expected_failures("kvorum")
    outcome = evaluate_output("e2e/TestNoMetricsMissing", output, 1, expected)
    assert outcome.result == ("expected failure" if missing == "go_a go_b" else "failed")
