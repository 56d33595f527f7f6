"""Runs one of etcd's tests in its own directory and its own Linux namespaces.

The tests use fixed ports, so each one needs a network namespace. A PID namespace ensures that no
server outlives its test. A user namespace allows the other two to be created without root
privileges.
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

from tests.suites.conformance.suites import (
    ROOT_MODULE,
    TESTS_MODULE,
    Job,
    build_suite,
    download_module,
)

TEST_TIMEOUT_MINUTES: Final = 10

# TestEtcdPeerLocalAddr needs a route to 8.8.8.8, which it uses to find the local IP address. The
# shell keeps running as PID 1 so that it can reap orphaned processes.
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


def get_reports_dir(log_path: Path) -> Path:
    """Return the directory in which a job's robustness scenarios leave their histories."""
    return log_path.with_name(f"{log_path.stem}.reports")


async def run_in_sandbox(job: Job, bin_dir: Path, log_path: Path) -> int:
    """Run a job using the executables in ``bin_dir``, and return its exit code."""
    pattern = "/".join(f"^{re.escape(part)}$" for part in job.test.split("/")[1:])
    flags = ["-test.v", f"-test.run={pattern}", f"-test.timeout={TEST_TIMEOUT_MINUTES}m"]
    with tempfile.TemporaryDirectory(prefix="") as directory, log_path.open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *_SANDBOX_COMMAND,
            build_suite(job.suite),
            *flags,
            f"-bin-dir={bin_dir}",
            cwd=_create_working_dir(Path(directory)),
            # Use a minimal environment, because ETCD_* variables or proxy settings would change the
            # tests' behavior.
            env={
                "PATH": os.environ["PATH"],
                "TMPDIR": directory,
                "RESULTS_DIR": str(get_reports_dir(log_path)),
                "PERSIST_RESULTS": "1",  # the second checker also reads those that have passed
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
    """Create a directory that looks like an etcd checkout, because the tests open some files using
    relative paths."""
    working_dir = root / "tests" / "suite"
    working_dir.mkdir(parents=True)
    for link, module in (("tests/fixtures", TESTS_MODULE), ("etcd.conf.yml.sample", ROOT_MODULE)):
        (root / link).symlink_to(Path(download_module(module)["Dir"], Path(link).name))
    return working_dir
