"""Where a store may be: not on a shared file system, and not inside another store."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from harness.polling import HANG_SECONDS
from harness.prerequisites import skip_unless
from kvorum import InvalidRequest, embed
from kvorum._member.config import ConfigError
from kvorum.integrations.stores import connect
from tests.e2e.local.stores import Machine, can_create_containers
from tests.e2e.local.test_modes import open_store, run_until_refused
from tests.e2e.up.writer_processes import allocate_addresses

pytestmark = pytest.mark.slow

MOUNTS: Final = """
mkdir server shared bound split && bindfs server shared && trap 'umount --lazy shared' EXIT
mkdir shared/inner shared/disk && mount --bind shared/inner bound
mount -t tmpfs none shared/disk && ln -s shared/inner link && ln -s ../shared/inner split/data
"$@"
umount bound
"""
OPEN_ALL: Final = """
import os
from kvorum import InvalidRequest, embed
from kvorum.integrations.stores import connect

def report(path):
    try:
        embed.local(path).close()
        print(path)
    except InvalidRequest as error:
        assert "several machines" in str(error), error

for path in "shared", "shared/a/b", "bound/new", "link/new", "split", "shared/disk/new", "sharedx":
    report(path)
print(sorted(os.listdir("server")), os.listdir("server/inner"))
os.environ["KVORUM_SINGLE_MACHINE"] = "1"
connect("shared/mine", "").put("key", "value")
"""


def test_shared_file_system_needs_a_promise(machine: Machine) -> None:
    skip_unless(can_create_containers() and bool(shutil.which("bindfs")), "needs root and bindfs")
    shell = "unshare", "--mount", "sh", "-ec", MOUNTS, "sh"
    output = subprocess.check_output(
        [*shell, sys.executable, "-c", OPEN_ALL],
        cwd=machine.directory,
        env=machine.env,
        text=True,
        timeout=2 * HANG_SECONDS,
    )
    assert output.splitlines() == ["shared/disk/new", "sharedx", "['disk', 'inner'] []"]


def create_store(mode: str, directory: Path) -> None:
    if mode == "start":
        embed.start(data_dir=directory, log_level="error").stop()
    else:
        open_store(mode, directory).close()


@pytest.mark.parametrize("outer_mode", ["local", "join", "start"])
def test_no_store_is_created_inside_another(tmp_path: Path, outer_mode: str) -> None:
    outer, message = tmp_path / "outer", "is inside the store in"
    create_store(outer_mode, outer)
    (tmp_path / "link").symlink_to(outer)
    before = sorted(outer.iterdir())
    for mode, path in ("local", "outer/1"), ("join", "outer/a/b"), ("start", "link/1"):
        with pytest.raises((InvalidRequest, ConfigError), match=message):
            create_store(mode, tmp_path / path)
    with pytest.raises(InvalidRequest, match=message):
        connect(f"kvorum://{outer}/1", "")
    for command in (
        f"kvorum up --listen {allocate_addresses(1)[0]} --data-dir outer/1",
        "kvorumutl restore-local backup.db --data-dir outer/1",
    ):
        output = run_until_refused(command, tmp_path)
        assert message in output
        assert "Traceback" not in output
    assert sorted(outer.iterdir()) == before


@pytest.mark.parametrize("mode", ["local", "start"])
def test_existing_nested_store_opens(tmp_path: Path, mode: str) -> None:
    for name in ("instance.json", "kvorumctl.env"):  # these do not make a project a store
        (tmp_path / name).touch()
    create_store("local", tmp_path / "outer")
    create_store(mode, tmp_path / "inner")
    create_store(mode, (tmp_path / "inner").rename(tmp_path / "outer" / "1"))
