"""Run the unmodified test suites of etcd3gw and tooz, two OpenStack libraries that use the JSON
gateway."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from harness.build_cache import ensure_virtualenv
from harness.member_process import MemberFactory
from harness.prerequisites import require_prerequisite
from harness.user_project import ROOT

REQUIREMENTS = ROOT / "tests/interop/requirements/openstack.txt"
TOOZ_TEST_FILTER = r"test_coordination|test_partitioner\.TestPartitioner|test_etcd3gw"
"""Selects the tooz tests that use the configured driver."""
# The test filters and the expected summary of each suite. tooz skips the tests for features that
# its etcd driver lacks.
SUITES = {
    "etcd3gw": ([], {" - Passed: 39", " - Skipped: 0", " - Failed: 0"}),
    "tooz": ([TOOZ_TEST_FILTER], {" - Passed: 72", " - Skipped: 18", " - Failed: 0"}),
}


def test_openstack_client_suites_pass(members: MemberFactory, kvorum: Path, tmp_path: Path) -> None:
    """The suites run concurrently, because most of their time is spent waiting."""
    bin_dir, reason = ensure_virtualenv(REQUIREMENTS)
    require_prerequisite(bin_dir is not None, reason)
    assert bin_dir is not None
    member = members(kvorum).start()
    env = {
        "PATH": f"{bin_dir}:{os.defpath}",
        "TOOZ_TEST_HTTP_URL": f"http://{member.endpoint}",
        "TOOZ_TEST_ETCD_PORT": str(member.client_port),
        # One test waits for a membership to expire, which takes 30 s by default.
        "TOOZ_TEST_URL": f"etcd3+http://{member.endpoint}?membership_timeout=15",
    }
    [packages] = bin_dir.parent.glob("lib/python*/site-packages")
    processes = {}
    for name, (filters, _) in SUITES.items():
        directory, output = tmp_path / name, tmp_path / f"{name}.txt"
        directory.mkdir()
        command = [bin_dir / "stestr", f"--top-dir={packages}", f"--test-path={packages / name}"]
        options = ["run", "--concurrency=6", "--suppress-attachments", *filters]
        with output.open("w") as file:
            processes[name] = subprocess.Popen(
                [*command, *options], cwd=directory, env=env, stdout=file, stderr=file
            )
    try:
        for name, (_, expected) in SUITES.items():
            processes[name].wait(timeout=150)
            text = (tmp_path / f"{name}.txt").read_text()
            assert expected <= set(text.splitlines()), text
    finally:
        for process in processes.values():
            process.kill()
            process.wait()
