"""Check that docs/operations describes ``kvorum up`` correctly."""

from __future__ import annotations

import errno
import os
import re
import shlex
import subprocess
import time
from pathlib import Path
from typing import Final

import pytest
import yaml

import kvorum
import kvorum._cli.up
import kvorum._hosting
import kvorum.embed
from harness.doc_sections import read_command_blocks, read_first_column
from harness.member_process import KVORUM_BINARY
from harness.simulated_hosts import SimulatedHostFactory
from tests.e2e.up.bad_year import back_up_now

TROUBLESHOOTING_PAGE: Final = "operations/troubleshooting.md"
BACKUP_TIME_ACCURACY_SECONDS: Final = 2
OS_ERROR_MESSAGES: Final = [
    os.strerror(error).lower() for error in (errno.ENOSPC, errno.ECONNREFUSED)
]


def read_sources(directory: Path) -> str:
    """Return all Python source under `directory`, joining string literals that span lines."""
    sources = "".join(path.read_text() for path in directory.rglob("*.py"))
    return re.sub(r'"\s*\n\s*f?"', "", sources)


def test_troubleshooting_messages_exist_in_source() -> None:
    packages = kvorum._cli.up, kvorum.embed, kvorum._hosting
    sources = "".join(read_sources(Path(package.__path__[0])) for package in packages)
    documented = read_first_column(TROUBLESHOOTING_PAGE, "`kvorum up` fails")
    assert len(documented) > 10
    assert [text for text in documented if text not in sources] == []


def test_documented_failure_messages_exist_in_source() -> None:
    sources = read_sources(Path(kvorum.__file__).parent)
    documented = read_first_column(TROUBLESHOOTING_PAGE, "Troubleshooting")
    assert len(documented) > 5
    found = [text for text in documented if text in sources or text.lower() in OS_ERROR_MESSAGES]
    assert found == documented


def test_documented_commands_succeed(machines: SimulatedHostFactory) -> None:
    """Run each documented command with the test member's address in place of the example address,
    and supply a password when prompted."""
    first = machines("n1")
    first.up()
    blocks = [
        *read_command_blocks("operations/setup.md", "A cluster in a minute"),
        *read_command_blocks("operations/setup.md", "Change the cluster's settings"),
        *read_command_blocks("operations/setup.md", "With `kvorum up`"),
        *read_command_blocks(TROUBLESHOOTING_PAGE, "The root password is lost"),
    ]
    commands = [command for block in blocks for command in block]
    assert commands[0] == "kvorum up"
    client_commands = [
        shlex.split(command) for command in commands if not command.startswith("kvorum up")
    ]
    for program, *args in client_commands:
        args = [
            arg.replace("10.0.0.1:2379", first.address).replace(
                "authority.pem", first.member_dir.ca_cert_file
            )
            for arg in args
        ]
        result = subprocess.run(
            [str(KVORUM_BINARY.with_name("kvorumctl")), *args],
            env={"KVORUM_DIR": first.member_dir.path} if program == "kvorumctl" else {},
            input="secret\nsecret\n",
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        is_missing = args[-1] == "n3" and "the cluster has no member n3" in result.stderr
        assert result.returncode == 0 or is_missing, (args, result.stderr)
    with first.make_client() as client:
        assert client.get("web/a", default="").text == "b"


@pytest.mark.slow
def test_documented_restore_returns_to_an_earlier_time(
    machines: SimulatedHostFactory, tmp_path: Path
) -> None:
    first, second, url = machines("n1"), machines("n2"), (tmp_path / "archive").as_uri()
    second.up("--join", first.up("--backup-to", url))
    first.run_ctl("put", "k", "yesterday")
    back_up_now(first.member_dir)
    time.sleep(BACKUP_TIME_ACCURACY_SECONDS + 1)
    yesterday = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime())
    time.sleep(BACKUP_TIME_ACCURACY_SECONDS + 1)
    first.run_ctl("put", "k", "today")
    second.stop()
    first.stop()

    (commands,) = read_command_blocks("operations/backups.md", "Restore a `kvorum up` cluster")
    settings = yaml.safe_load(Path(first.member_dir.config_file).read_text())
    script = (
        "\n".join(commands)
        .replace("s3://backups/prod", url)
        .replace("2026-12-20 10:41:05", yesterday)
        .replace("https://10.0.0.1:2380", settings["initial-advertise-peer-urls"])
    )
    subprocess.run(
        ["bash", "-ec", script],
        cwd=first.member_dir.path,
        env=os.environ | {"PATH": f"{KVORUM_BINARY.parent}{os.pathsep}{os.environ['PATH']}"},
        stdin=subprocess.DEVNULL,
        check=True,
    )
    first.spawn_kvorum_up()
    first.wait_for_line("is ready")
    Path(second.member_dir.path).rename(tmp_path / "old")
    second.up("--join", first.run_ctl("member", "token").strip())
    assert second.run_ctl("get", "k", "--print-value-only") == "yesterday\n"
