"""Run the unmodified test suite of python-etcd3 0.12.0 with kvorum-etcd3 as the client library. The
suite runs against both Kvorum and etcd."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import pytest

from harness.build_cache import ensure_virtualenv, lock_directory
from harness.member_process import MemberFactory, MemberProcess
from harness.prerequisites import require_prerequisite, skip_unless
from harness.process_cluster import start_cluster
from harness.server_binaries import EtcdBinaries
from harness.user_project import ROOT

RELEASE: Final = "etcd3-0.12.0"
SHA256: Final = "89a704cb389bf0a010a1fa050ce19342d23bf6371ebda1c21cfe8ff3ed488726"
EXPECTED_TEST_COUNT: Final = 82

EXPECTED_FAILURES: Final = {
    "test_new_watch_error": "_new_watch_cond",
    "test_watch_timeout_on_establishment": "_watch_stub",
    "test_ops_to_requests": "_ops_to_requests",
    "test_sort_target": "_build_get_range_request",
    "test_sort_order": "_build_get_range_request",
    "test_watch_exception_during_watch": "watcher",
    "test_internal_exception_on_internal_error": "kvstub",
    "test_connection_failure_exception_on_connection_failure": "kvstub",
    "test_connection_timeout_exception_on_connection_timeout": "kvstub",
    "test_grpc_exception_on_unknown_code": "kvstub",
    "test_user_pwd_auth": "etcdrpc.AuthStub",
    "test_token_callback": "EtcdTokenCallCredentials",
}
"""The tests that are expected to fail because they call or mock python-etcd3's internals. Each is
listed with the internal name that it uses."""

CONFTEST: Final = """
import functools, os, sys
import etcd3
from hypothesis import HealthCheck, settings

# The suite expects a server on port 2379, and imports a class for gRPC that only one test uses.
port = os.environ["ETCDCTL_ENDPOINTS"].rpartition(":")[2]
etcd3.client = functools.partial(etcd3.client, port=port)
vars(sys.modules["etcd3.client"]).setdefault("EtcdTokenCallCredentials", None)
# Each example starts etcdctl. The suite is older than some of the health checks.
settings.register_profile("few", max_examples=5, suppress_health_check=list(HealthCheck))
settings.load_profile("few")
"""


@pytest.fixture(scope="module")
def python(pytestconfig: pytest.Config) -> Path:
    """A Python interpreter that has the suite's dependencies installed, but not python-etcd3
    itself."""
    skip_unless(bool(pytestconfig.getoption("long")), "takes two minutes: use --long")
    bin_dir, reason = ensure_virtualenv(ROOT / "tests/interop/requirements/python-etcd3.txt")
    require_prerequisite(bin_dir is not None, reason)
    assert bin_dir is not None
    return bin_dir / "python"


def unpack_suite(python: Path, directory: Path) -> None:
    """Extract the tests, and nothing else, from python-etcd3's source distribution into
    ``directory``."""
    cache = python.parents[1]
    sdist = cache / f"{RELEASE}.tar.gz"
    with lock_directory(cache):
        if not sdist.exists():
            options = ["--quiet", "--no-deps", "--no-binary=etcd3", "--no-build-isolation"]
            pip = [sys.executable, "-m", "pip", f"--python={python}"]
            download = [*pip, "download", *options, RELEASE.replace("-", "==")]
            subprocess.run(download, cwd=cache, check=True)
    assert hashlib.sha256(sdist.read_bytes()).hexdigest() == SHA256
    with tarfile.open(sdist) as archive:
        tests = [entry for entry in archive if entry.name.startswith(f"{RELEASE}/tests/")]
        archive.extractall(directory, tests)


def start_suite(
    python: Path, directory: Path, cluster: Sequence[MemberProcess], etcdctl: Path
) -> subprocess.Popen[bytes]:
    (directory / "conftest.py").write_text(CONFTEST)
    (directory / "etcdctl").symlink_to(etcdctl)
    # The suite pauses the processes that pgrep finds, so replace pgrep with a script that lists
    # only members of this cluster.
    pids = [str(member.process.pid) for member in cluster[1:] if member.process]
    (directory / "pgrep").write_text(f"#!/bin/sh\nprintf '%s\\n' {' '.join(pids)}\n")
    (directory / "pgrep").chmod(0o755)
    env = {
        "PATH": f"{directory}:{os.defpath}",
        "PYTHONPATH": f"{ROOT / 'packages/etcd3/src'}:{ROOT / 'src'}",
        "KVORUM_NO_EXTENSIONS": "1",
        "ETCDCTL_ENDPOINTS": cluster[0].endpoint,
        "TEST_ETCD_VERSION": "v3.7",
    }
    command = [python, "-m", "pytest", "--timeout=60", "--tb=short", "--junitxml=results.xml"]
    with (directory / "output.txt").open("w") as file:
        return subprocess.Popen(command, cwd=directory, env=env, stdout=file, stderr=file)


def test_python_etcd3_suite_passes(
    python: Path, members: MemberFactory, kvorum: Path, etcd37_binary: Path, etcd35: EtcdBinaries
) -> None:
    """The two runs are concurrent, because most of their time is spent sleeping."""
    processes = {}
    try:
        for name, server in ("kvorum", kvorum), ("etcd", etcd37_binary):
            cluster = [members(server, name=f"pifpaf{number}") for number in range(3)]
            start_cluster(cluster, "--unsafe-no-fsync")
            unpack_suite(python, members.directory / name)
            directory = members.directory / name / RELEASE
            processes[directory] = start_suite(python, directory, cluster, etcd35.etcdctl)
        for process in processes.values():
            process.wait(timeout=400)
    finally:
        for process in processes.values():
            process.kill()
            process.wait()
    for directory in processes:
        output = (directory / "output.txt").read_text()
        print(directory.parent.name, output.splitlines()[-1])
        cases = list(ElementTree.parse(directory / "results.xml").iter("testcase"))
        # A skipped test also counts as a failure here.
        failed = sorted(case.attrib["name"] for case in cases if len(case))
        assert (len(cases), failed) == (EXPECTED_TEST_COUNT, sorted(EXPECTED_FAILURES)), output
