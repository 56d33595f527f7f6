"""Checks which tests `make test` and a push run."""

import os
import re
import subprocess
import sys

import pytest

from harness.changed_code import FEATURE_TESTS, ROOT, find_tests
from harness.pytest_plugin import SMOKE_FILE, read_test_list


@pytest.mark.parametrize("line", read_test_list(SMOKE_FILE))
def test_smoke_test_exists_where_pytest_looks(line: str, pytestconfig: pytest.Config) -> None:
    path, _, name = line.partition("[")[0].partition("::")
    assert f"def {name}(" in (SMOKE_FILE.parent / path).read_text()
    assert f"tests/{path}".startswith(tuple(pytestconfig.getini("testpaths")))


@pytest.mark.parametrize("code", FEATURE_TESTS)
def test_code_and_its_tests_exist(code):
    assert (ROOT / code).exists()
    for start in FEATURE_TESTS[code].split():
        assert any((ROOT / "tests").glob(f"{start}*")), start


@pytest.mark.parametrize(
    ("changed", "test", "is_found"),
    [
        ("src/kvorum/_operations/proxy/cache.py", "integration/operations/proxy/test_a.py", True),
        ("src/kvorum/_operations/proxy/cache.py", "interop/test_proxies.py", True),
        ("src/kvorum/_operations/proxy/cache.py", "integration/client/test_a.py", False),
        ("src/kvorum/_member/auth/store.py", "e2e/auth/test_a.py", True),
        ("src/kvorum/_member/auth/store.py", "e2e/crash/test_a.py", True),
        ("tests/e2e/up/test_a.py", "e2e/up/test_a.py", True),
        ("tests/e2e/up/test_a.py", "e2e/up/test_b.py", False),
        ("tests/e2e/up/conftest.py", "e2e/up/test_b.py", True),
        ("LICENSE", "e2e/docs/test_a.py", False),
    ],
)
def test_changed_file_leads_to_its_tests(changed, test, is_found):
    assert f"tests/{test}::test".startswith(find_tests([changed])) == is_found


@pytest.mark.realtime
def test_push_starts_with_changed_code_and_stops_in_time(tmp_path):
    git = tmp_path / "git"
    git.write_text("#!/bin/sh\nprintf 'src/kvorum/_operations/proxy/cache.py\\0'\n")
    git.chmod(0o755)
    files = "tests/interop/test_tracing.py", "tests/interop/test_proxies.py"
    options = "-n0", "-vv", "--changed-since=base", "--slow-minutes=0"
    output = subprocess.check_output(
        [sys.executable, "-m", "pytest", *options, *files],
        cwd=ROOT,
        env=os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"},
        text=True,
    )
    order = re.findall(r"^(tests/\S+\.py)::.* SKIPPED", output, re.MULTILINE)
    assert list(dict.fromkeys(order)) == [files[1], files[0]]
    assert "tests of changed code" in output
    assert "tests of unchanged code" in output
    assert " passed" not in output
