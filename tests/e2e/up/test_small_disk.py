"""A restore, a backup and its test on a disk that is smaller than the changes in the archive. Run
with ``-s`` to see the peak usage."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from harness.polling import wait_for
from harness.prerequisites import skip_unless
from harness.user_project import ROOT
from kvorum import embed
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.up.bad_year import back_up_now, run_ctl
from tests.e2e.up.writer_processes import CLUSTER_SECRET, TIMEOUT_SECONDS, allocate_addresses

KEYS, VALUE_BYTES = 60, 500_000
DISK_BYTES = 240_000_000
"""The log's two files, the database, and 2.25 times the database for the test of a backup."""


def join(data_dir: Path, archive: Path) -> Any:
    urls = dict.fromkeys(("backup_to", "restore_from"), archive.as_uri())
    return embed.join(
        allocate_addresses(1),
        secret=CLUSTER_SECRET,
        data_dir=data_dir,
        members=1,
        timeout=TIMEOUT_SECONDS,
        **urls,
    )


def wait_until_archived(archive: Path, revision: int) -> None:
    """Wait for as long as there is progress, because a busy machine slows down backups."""

    def find_newest() -> int:
        names = [path.name for path in archive.glob("*/*/changes/*")]
        return max((int(name.split("-")[1]) for name in names), default=0)

    while (newest := find_newest()) < revision:
        wait_for(lambda: find_newest() > newest, "further changes", timeout=TIMEOUT_SECONDS)


@pytest.mark.root
def test_restore_and_backups_fit_on_small_disk(tmp_path: Path) -> None:
    unshare = ["unshare", "--mount"]
    skip_unless(not subprocess.run([*unshare, "true"], check=False).returncode, "requires root")
    archive, disk = tmp_path / "archive", tmp_path / "disk"
    archive.mkdir()
    disk.mkdir()
    with join(tmp_path / "old", archive) as db:
        for number in range(KEYS):
            db.put(f"key/{number}", os.urandom(VALUE_BYTES), retry=True)
        back_up_now(MemberDir(str(tmp_path / "old")))
        for number in range(10 * KEYS):
            revision = db.put(f"key/{number % KEYS}", os.urandom(VALUE_BYTES), retry=True)
        wait_until_archived(archive, revision)
    assert sum(path.stat().st_size for path in archive.glob("*/*/changes/*")) > DISK_BYTES
    command = [sys.executable, "-m", "tests.e2e.up.test_small_disk", str(disk), str(archive)]
    subprocess.run([*unshare, *command], cwd=ROOT, check=True)


def restore_in_namespace(disk: Path, archive: Path) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "disk", disk], check=True)
    member_dir, samples = MemberDir(str(disk / "new")), list[int]()

    def sample() -> None:
        while True:
            samples.append(shutil.disk_usage(disk).used)
            time.sleep(0.005)

    threading.Thread(target=sample, daemon=True).start()
    with join(disk / "new", archive) as db:
        size = db.cluster.status()[0].size
        print(f"database: {size:,}, disk: {samples[-1]:,}, peak of the restore: {max(samples):,}")
        assert size < 1.1 * KEYS * VALUE_BYTES
        assert len(list(db.range(prefix="key/"))) == KEYS
        back_up_now(member_dir)
        run_ctl(member_dir, "kvorumctl backup test")
        db.put("key/0", "")
        print(f"peak of a backup and its test: {max(samples):,}")


if __name__ == "__main__":
    restore_in_namespace(*map(Path, sys.argv[1:]))
