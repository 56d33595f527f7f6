"""Runs one of etcd's tests in its own directory and namespaces.

The tests use fixed ports, so each needs a network namespace. The PID namespace ensures that no
server outlives its test, and the user namespace makes both possible without root.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.conformance.suites import ROOT_MODULE, TESTS_MODULE, Job, build_suite, download_module

TEST_TIMEOUT_MINUTES: Final = 20

# TestEtcdPeerLocalAddr finds its own address by looking up the route to 8.8.8.8. The shell stays
# alive as process 1, so that it reaps orphans.
_INIT_SCRIPT: Final = """
ip link set lo up &&
ip address add 192.0.2.1/32 dev lo &&
ip route add local 8.8.8.8 dev lo src 192.0.2.1 &&
"$@"
exit $?
"""
_SANDBOX_COMMAND: Final = (
    *("setpriv", "--pdeathsig=KILL"),
    *("unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"),
    *("sh", "-c", _INIT_SCRIPT, "sh"),
)


def check_sandbox() -> None:
    """Exit with an explanation if this machine cannot run the tests."""
    try:
        subprocess.check_call([*_SANDBOX_COMMAND, "curl", "-V"], stdout=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        sys.exit(
            "etcd's tests need Linux with util-linux, iproute2 and curl, and permission to create"
            " user namespaces. If your system restricts those, run this as root."
        )


async def run_in_sandbox(job: Job, bin_dir: Path, log_path: Path) -> int:
    """Run a job with the programs in ``bin_dir``, and return its exit code."""
    pattern = "/".join(f"^{re.escape(part)}$" for part in job.test.split("/")[1:])
    flags = ["-test.v", f"-test.run={pattern}", f"-test.timeout={TEST_TIMEOUT_MINUTES}m"]
    with tempfile.TemporaryDirectory(prefix="") as directory, log_path.open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *_SANDBOX_COMMAND,
            build_suite(job.suite),
            *flags,
            f"-bin-dir={bin_dir}",
            cwd=_create_working_dir(Path(directory)),
            # Other variables, such as ETCD_* or a proxy, would change the tests' behavior.
            env={
                "PATH": os.environ["PATH"],
                "TMPDIR": directory,
                "RESULTS_DIR": str(log_path.with_name("reports")),
            },
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,  # otherwise, Ctrl-C could be recorded as a failure
        )
        try:
            return await process.wait()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


def _create_working_dir(root: Path) -> Path:
    """Imitate a checkout of etcd, because the tests open some files by relative paths."""
    working_dir = root / "tests" / "suite"
    working_dir.mkdir(parents=True)
    for link, module in (("tests/fixtures", TESTS_MODULE), ("etcd.conf.yml.sample", ROOT_MODULE)):
        (root / link).symlink_to(Path(download_module(module)["Dir"], Path(link).name))
    return working_dir
