"""``embed.local`` refuses the file systems that several machines can mount, and only those."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final

import pytest

from kvorum import InvalidRequest
from kvorum.embed import file_systems
from kvorum.embed.file_systems import SINGLE_MACHINE_VARIABLE, check_not_shared

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's mount table")

SHARED: Final = (
    *("nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "gfs2", "ocfs2", "gpfs", "fuse"),
    *("fuse.s3fs", "fuse.gcsfuse", "fuse.sshfs", "fuse.glusterfs", "fuse.juicefs", "fuse.rclone"),
)
LOCAL: Final = (
    *("ext4", "xfs", "btrfs", "zfs", "tmpfs", "overlay", "fuseblk", "9p", "virtiofs", "fakeowner"),
    *("fuse.fuse-overlayfs", "fuse.grpcfuse"),
)


@pytest.mark.parametrize("kind", [*SHARED, *LOCAL])
def test_type_decides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    device = tmp_path.stat().st_dev
    (tmp_path / "mounts").write_text(
        "20 1 999:1 / / rw - nfs server:/root rw\n"
        f"21 20 {os.major(device)}:{os.minor(device)} / /a\\040-\\040b rw shared:1 - {kind} x rw\n"
    )
    monkeypatch.setattr(file_systems, "_MOUNT_TABLE", str(tmp_path / "mounts"))
    directory = str(tmp_path / "not" / "created")
    for value in ("", "0"):
        monkeypatch.setenv(SINGLE_MACHINE_VARIABLE, value)
        if kind in SHARED:
            with pytest.raises(InvalidRequest, match=f"{kind}.*{SINGLE_MACHINE_VARIABLE}=1"):
                check_not_shared(directory)
        else:
            check_not_shared(directory)
    monkeypatch.setenv(SINGLE_MACHINE_VARIABLE, "1")
    check_not_shared(directory)


def test_system_without_proc_is_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_systems, "_MOUNT_TABLE", str(tmp_path / "missing"))
    check_not_shared(str(tmp_path))
