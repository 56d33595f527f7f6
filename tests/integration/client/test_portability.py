"""Tests that the client works without Linux-specific features.

They run the portable suite, which is used to check releases on other operating systems. They also
check that `harness.hide_nonportable_apis` really hides those features from the client.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from harness.certificates import CertificateAuthority
from harness.free_ports import free_port
from harness.hide_nonportable_apis import make_python_command
from harness.member_process import MemberFactory
from harness.user_project import ROOT

pytestmark = pytest.mark.realtime


def run_portable_script(script: str, **variables: str) -> str:
    env = os.environ | variables
    command = make_python_command(script, portable=True)
    result = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, ""), result.stdout + result.stderr
    return result.stdout


@pytest.mark.slow
def test_portable_suite_passes_over_tls(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    ca = CertificateAuthority(tmp_path / "ca")
    client_cert, url = ca.issue("ada"), f"https://127.0.0.1:{free_port()}"
    members(kvorum).add_tls_listener(url, ca.issue("server"), ca.ca_file).start()
    arguments = [str(ROOT / "tests/e2e/portable"), f"--basetemp={tmp_path / 'tests'}"]
    run_portable_script(
        f"import pytest; raise SystemExit(pytest.main({arguments!r}))",
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
        PYTEST_ADDOPTS="",
        ETCDCTL_ENDPOINTS=url,
        ETCDCTL_CACERT=ca.ca_file,
        ETCDCTL_CERT=client_cert.cert,
        ETCDCTL_KEY=client_cert.key,
    )


LINUX_FEATURES_SCRIPT = """
import asyncio
from kvorum import Client, Unavailable
from kvorum._wire.net import keepalive

loop = asyncio.new_event_loop()
for line in [
    "import fcntl", "import uvloop", "import kvorum._member", "from os import fork",
    "socket.MSG_DONTWAIT", "import select; select.poll", "loop.add_reader(0, print)",
]:
    try:
        exec(line, vars(keepalive), {"loop": loop})
        print("not hidden:", line)
    except (AttributeError, ImportError, NotImplementedError):
        pass
loop.close()

with Client("unix://socket:0", timeout=0.1) as db:
    for call in (db.revision, db.lock("a").acquire):
        try:
            call()
        except Unavailable as error:
            print(error)
"""


def test_linux_features_are_hidden_from_client() -> None:
    output = run_portable_script(LINUX_FEATURES_SCRIPT).splitlines()
    assert ["does not support Unix sockets" in line for line in output] == [True, True], output
