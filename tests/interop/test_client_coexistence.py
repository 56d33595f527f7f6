"""Kvorum's client works in the same process as grpcio and aetcd, with every supported protobuf
version.

aetcd is another etcd client, whose protobuf messages have the same names as Kvorum's.
"""

from __future__ import annotations

import os
import subprocess
import tomllib
from pathlib import Path

import pytest

import kvorum
from harness.build_cache import ensure_virtualenv
from harness.member_process import MemberFactory, MemberProcess
from harness.prerequisites import require_prerequisite
from harness.user_project import ROOT

LOCKED_REQUIREMENTS = (ROOT / "requirements.lock").read_text().splitlines()
# Maps one release of each major protobuf version to a compatible release of aetcd.
AETCD_VERSION_BY_PROTOBUF = {
    "4.21.12": "1.0.0a4",
    "5.29.6": "1.0.0",
    "6.33.6": "1.0.0",
    "7.36.2": "1.0.0",
}
APP_PATH = str(Path(__file__).with_name("client_coexistence_app.py"))
MODULES = ("kvorum.client", "aetcd", "grpc")


def test_all_protobuf_major_versions_are_covered() -> None:
    """The tested protobuf versions range from the oldest supported one to the one in the lock
    file."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert f"protobuf>={next(iter(AETCD_VERSION_BY_PROTOBUF))}" in project["dependencies"]
    [newest] = [
        pin.partition("==")[2] for pin in LOCKED_REQUIREMENTS if pin.startswith("protobuf==")
    ]
    majors = [int(version.partition(".")[0]) for version in (*AETCD_VERSION_BY_PROTOBUF, newest)]
    assert majors == [*range(majors[0], majors[-1] + 1), majors[-1]]


@pytest.fixture(scope="module")
def member(module_members: MemberFactory, kvorum: Path) -> MemberProcess:
    return module_members(kvorum).start()


@pytest.mark.parametrize("protobuf", AETCD_VERSION_BY_PROTOBUF)
def test_client_coexists_with_aetcd_and_grpcio(
    member: MemberProcess, tmp_path: Path, protobuf: str
) -> None:
    pins = [
        pin
        for pin in LOCKED_REQUIREMENTS
        if pin.startswith(("grpcio==", "hpack==", "typing_extensions=="))
    ]
    requirements = tmp_path / "protobuf.txt"
    packages = [f"protobuf=={protobuf}", f"aetcd=={AETCD_VERSION_BY_PROTOBUF[protobuf]}", *pins]
    requirements.write_text("\n".join(packages))
    bin_dir, reason = ensure_virtualenv(requirements)
    require_prerequisite(bin_dir is not None, reason)
    assert bin_dir is not None
    # Expose only Kvorum: the rest of site-packages would shadow the packages under test.
    package = Path(kvorum.__file__).parent
    for path in (package, *package.parent.glob("kvorum__mypyc.*.so")):
        (tmp_path / path.name).symlink_to(path)
    env = {**os.environ, "PYTHONPATH": str(tmp_path)}
    for modules in (MODULES, MODULES[::-1]):
        script = f"import runpy, {', '.join(modules)}; runpy.run_path({APP_PATH!r})"
        result = subprocess.run(
            [bin_dir / "python", "-c", script, str(member.client_port)],
            env=env,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert result.stdout == "all work\n", result.stderr
