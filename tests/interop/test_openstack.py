"""The test suites of etcd3gw and tooz, OpenStack's clients of the JSON gateway, as they come."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tests.harness.cached import environment
from tests.harness.member import MemberFactory
from tests.harness.need import need
from tests.harness.project import ROOT

REQUIREMENTS = ROOT / "tests/interop/requirements/openstack.txt"
OF_ETCD = r"test_coordination|test_partitioner\.TestPartitioner|test_etcd3gw"
"""Those of tooz's tests that are for the chosen driver."""
SUITES = {  # with what they say at the end: tooz's driver cannot do all that its others can
    "etcd3gw": ([], {" - Passed: 39", " - Skipped: 0", " - Failed: 0"}),
    "tooz": ([OF_ETCD], {" - Passed: 72", " - Skipped: 18", " - Failed: 0"}),
}


def test_the_suites_of_openstacks_clients(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    """Side by side, since most of their tests wait."""
    programs, why = environment(REQUIREMENTS)
    need(programs is not None, why)
    assert programs is not None
    member = members(kvorum).start()
    settings = {
        "PATH": f"{programs}:{os.defpath}",
        "TOOZ_TEST_HTTP_URL": f"http://{member.endpoint}",
        "TOOZ_TEST_ETCD_PORT": str(member.client_port),
        # One test waits for the end of a membership, which else is after 30 s.
        "TOOZ_TEST_URL": f"etcd3+http://{member.endpoint}?membership_timeout=15",
    }
    [packages] = programs.parent.glob("lib/python*/site-packages")
    running = {}
    for name, (chosen, _) in SUITES.items():
        folder, output = tmp_path / name, tmp_path / f"{name}.txt"
        folder.mkdir()
        command = [programs / "stestr", f"--top-dir={packages}", f"--test-path={packages / name}"]
        options = ["run", "--concurrency=6", "--suppress-attachments", *chosen]
        with output.open("w") as file:
            running[name] = subprocess.Popen(
                [*command, *options], cwd=folder, env=settings, stdout=file, stderr=file
            )
    try:
        for name, (_, expected) in SUITES.items():
            running[name].wait(timeout=150)
            said = (tmp_path / f"{name}.txt").read_text()
            assert expected <= set(said.splitlines()), said
    finally:
        for each in running.values():
            each.kill()
            each.wait()
