"""Finds the slow tests of the code that a push has changed, so that they run first."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath
from typing import Final

ROOT: Final = Path(__file__).parents[1]
FEATURE_TESTS: Final = {
    "src/kvorum/_toolkit/": "e2e/celery/ e2e/client_chaos/ e2e/django_cache/ integration/faults/"
    " integration/integrations/ integration/recipes/",
    "src/kvorum/_hosting/assembly/": "e2e/join/ e2e/local/ integration/embed/",
    "src/kvorum/_hosting/attachment/": "e2e/join/ e2e/local/ integration/embed/",
    "src/kvorum/_hosting/autocluster/": "e2e/join/ e2e/chaos/test_embed_join_faults.py",
    "src/kvorum/_operations/backup/": "e2e/backup/ e2e/up/test_backup e2e/up/test_re",
    "src/kvorum/_wire/bolt/": "interop/test_reading_etcd_snapshot interop/test_snapshot",
    "src/kvorum/_cli/": "e2e/doctor/ interop/test_etcdctl",
    "src/kvorum/_cli/up/": "e2e/up/",
    "src/kvorum/client/": "e2e/client_chaos/ interop/test_client interop/test_write_retries.py",
    "src/kvorum/_hosting/daemon/": "e2e/deploy/test_systemd.py e2e/platforms/",
    "src/kvorum/client/shared_records.py": "e2e/local/",
    "src/kvorum/_common/record_memory.py": "e2e/local/",
    "src/kvorum/embed/": "e2e/join/ e2e/local/ integration/hosting/assembly/",
    "src/kvorum/_wire/http2/": "interop/heavy_clients/ interop/test_http2 selftests/fuzz/",
    "src/kvorum/integrations/": "e2e/celery/ e2e/django_cache/",
    "src/kvorum/_hosting/local_store/": "e2e/local/",
    "src/kvorum/_member/": "e2e/chaos/ e2e/crash/ interop/differential/ interop/test_mixed",
    "src/kvorum/_member/auth/": "e2e/auth/",
    "src/kvorum/_member/backend/": "e2e/corruption/ e2e/test_cold_store.py",
    "src/kvorum/_member/server/autopilot/": "e2e/autopilot/",
    "src/kvorum/_member/server/repair/": "e2e/corruption/",
    "src/kvorum/_member/snap/": "interop/procedures/ interop/test_snapshot",
    "src/kvorum/_member/wal/": "interop/test_etcd_data_dir.py interop/test_wal_files.py",
    "src/kvorum/_wire/net/": "e2e/test_slow_dns.py",
    "src/kvorum/_hosting/provisioning/": "e2e/up/",
    "src/kvorum/_operations/proxy/": "interop/test_proxies.py",
    "src/kvorum/recipes/": "e2e/celery/ e2e/client_chaos/",
    "src/kvorum/_operations/sidecar/": "e2e/autopilot/ e2e/backup/ e2e/ui/",
    "README.md": "e2e/docs/",
    "bench/": "selftests/bench/",
    "deploy/": "e2e/deploy/",
    "docs/": "e2e/docs/",
    "examples/": "e2e/examples/",
    "fuzz/": "selftests/fuzz/",
    "packages/": "e2e/packaging/ interop/test_python_etcd3.py",
    "pyproject.toml": "e2e/packaging/",
    "setup.py": "e2e/packaging/",
    "sim/": "selftests/sim/",
    "harness/auth_comparison.py": "e2e/auth/",
    "harness/auth_requests.py": "e2e/auth/",
    "harness/dashboard/": "e2e/ui/",
    "harness/faults/": "integration/faults/",
    "harness/gateway_requests.py": "integration/member/api/gateway/",
    "harness/heavyload.py": "interop/heavy_clients/",
    "tests/integration/faults/features/": "integration/faults/",
}
"""For the start of a path, the starts of test files below tests/. Those in ``unit`` and
``integration`` need no entry, because they mirror the packages."""
_GROUPS: Final = ("_hosting", "_operations", "_wire")
"""Each package in these has its own tests."""


def list_changed_files(base: str) -> list[str]:
    """Return the files that differ from a commit. Raises CalledProcessError if it is unknown."""
    command = ["git", "diff", "--name-only", "--no-renames", "-z", base, "--"]
    return subprocess.check_output(command, cwd=ROOT, text=True).split("\0")[:-1]


def find_tests(changed_files: Iterable[str]) -> tuple[str, ...]:
    """Return the starts of the IDs of these files' tests."""
    return tuple(sorted({test for file in changed_files for test in _iter_tests(file)}))


def _iter_tests(file: str) -> Iterator[str]:
    path = PurePosixPath(file)
    if file.startswith("src/kvorum/"):
        is_grouped = path.parts[2] in _GROUPS and len(path.parts) > 4
        package = "/".join(path.parts[2 : 4 if is_grouped else 3]).removeprefix("_")
        yield from (f"tests/{kind}/{package}/" for kind in ("unit", "integration"))
    elif file.startswith("tests/") and path.name.startswith("test_"):
        yield file
    elif file.startswith("tests/") and len(path.parts) > 3:  # a helper of one directory
        yield f"{path.parent}/"
    for start, tests in FEATURE_TESTS.items():
        if file.startswith(start):
            yield from (f"tests/{test}" for test in tests.split())
