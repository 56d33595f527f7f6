"""Builds images from deploy/Containerfile with Podman, without an image registry.

Podman caches the layers, so Kvorum is only compiled again if its sources have changed.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from harness.user_project import ROOT

BASE_IMAGE: Final = "localhost/kvorum-test-base"
DEBIAN_RELEASE: Final = "trixie"
"""The release on which the Containerfile's default base is built. It has the same Python."""


def run_command(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{command}:\n{result.stdout[-3000:]}{result.stderr[-3000:]}"
    return result.stdout.strip()


def run_podman(*arguments: str | Path) -> str:
    # cgroupfs also works on hosts without systemd.
    return run_command("podman", "--runtime=runc", "--cgroup-manager=cgroupfs", *arguments)


def build_current_image() -> str:
    return _build_image("localhost/kvorum-test", ROOT, f"--build-arg=BASE={BASE_IMAGE}")


def build_previous_image(commit: str) -> str:
    """Build an earlier commit's image. Like `make upgrade`, save time by not compiling it."""
    with tempfile.TemporaryDirectory() as directory:
        archive = Path(directory, "sources.tar")
        run_command("git", "-C", ROOT, "archive", f"--output={archive}", commit)
        run_command("tar", "-C", directory, "-xf", archive)
        file = Path(directory, "deploy", "Containerfile")
        file.write_text(file.read_text().replace("KVORUM_COMPILE=1", "KVORUM_COMPILE=0"))
        # --from also works with a Containerfile that does not have the argument BASE yet.
        return _build_image(
            "localhost/kvorum-test:previous", archive.parent, f"--from={BASE_IMAGE}"
        )


def _build_image(tag: str, sources: Path, base_option: str) -> str:
    if not run_podman("images", "--quiet", BASE_IMAGE):
        _build_base_image()
    file = sources / "deploy" / "Containerfile"
    run_podman("build", "--isolation=chroot", base_option, "--tag", tag, "--file", file, sources)
    return tag


def _build_base_image() -> None:
    with tempfile.TemporaryDirectory() as directory:
        root, archive = Path(directory, "root"), Path(directory, "root.tar")
        packages = "--include=ca-certificates,python3-dev,python3-venv"
        run_command("debootstrap", "--variant=minbase", packages, DEBIAN_RELEASE, root)
        # Let pip trust the same CAs as the host, but keep them out of the final image.
        shutil.copy("/etc/ssl/certs/ca-certificates.crt", root / "etc/host-ca.crt")
        (root / "etc/pip.conf").write_text("[global]\ncert = /etc/host-ca.crt\n")
        run_command("tar", "-C", root, "--exclude=*.deb", "-cf", archive, ".")
        run_podman("import", "--change=ENV=PATH=/usr/sbin:/usr/bin", archive, BASE_IMAGE)
