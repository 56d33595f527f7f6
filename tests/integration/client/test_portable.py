"""The tests that releases run on other systems pass here, and `support.portable` does hide Linux
from the client."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.harness.certificates import Authority
from tests.harness.member import MemberFactory
from tests.harness.portable import python
from tests.harness.ports import free_port
from tests.harness.project import ROOT


def run(program: str, **variables: str) -> str:
    env = os.environ | variables
    command = python(program, portable=True)
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
def test_the_tests_for_other_systems_pass_over_tls(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    authority = Authority(tmp_path / "ca")
    ada, url = authority.issue("ada"), f"https://127.0.0.1:{free_port()}"
    members(kvorum).also_at(url, authority.issue("server"), authority.ca).start()
    arguments = [str(ROOT / "tests/e2e/portable"), f"--basetemp={tmp_path / 'tests'}"]
    run(
        f"import pytest; raise SystemExit(pytest.main({arguments!r}))",
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
        PYTEST_ADDOPTS="",
        ETCDCTL_ENDPOINTS=url,
        ETCDCTL_CACERT=authority.ca,
        ETCDCTL_CERT=ada.cert,
        ETCDCTL_KEY=ada.key,
    )


PLANTED = """
import asyncio
from kvorum import Client, Unavailable
from kvorum.common.net import keepalive

loop = asyncio.new_event_loop()
for line in [
    "import fcntl", "import uvloop", "import kvorum.member", "from os import fork",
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


def test_linux_is_hidden_from_the_client() -> None:
    printed = run(PLANTED).splitlines()
    assert ["does not support Unix sockets" in line for line in printed] == [True, True], printed
