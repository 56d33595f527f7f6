"""Installs releases from their wheels, each into its own virtual environment."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final, NamedTuple

from harness.member_process import MemberProcess

PASSWORD: Final = "secret"
_EXTRAS: Final = "server,backup,celery"


def run_command(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, f"{command}:\n{result.stdout}{result.stderr}"
    return result.stdout


class InstalledRelease(NamedTuple):
    """One version of Kvorum, in its own virtual environment."""

    version: str
    package_dir: Path
    """A directory with the wheels and their dependencies, used instead of PyPI."""
    venv: Path

    @property
    def server_binary(self) -> Path:
        return self.venv / "bin" / "kvorum"

    def run_pip(self, *arguments: str) -> None:
        run_command(sys.executable, "-m", "pip", f"--python={self.venv}", *arguments)

    def install(self, release: InstalledRelease, *options: str) -> None:
        """Install a release into this environment by package name, as a user would."""
        source = ("--no-index", f"--find-links={release.package_dir}")
        self.run_pip("install", *source, *options, f"kvorum[{_EXTRAS}]=={release.version}")

    def run_ctl(self, member: MemberProcess, *arguments: str | Path) -> str:
        options = (f"--endpoints={member.endpoint}", f"--user=root:{PASSWORD}")
        return run_command(self.venv / "bin" / "kvorumctl", *options, *arguments)

    def read_installed_files(self) -> dict[Path, bytes]:
        """Return the contents of each installed Kvorum file, excluding bytecode files."""
        [site_packages] = self.venv.glob("lib/*/site-packages")
        paths = [*site_packages.glob("kvorum/**/*"), *site_packages.glob("kvorum*.so")]
        files = (path for path in paths if path.is_file() and path.suffix != ".pyc")
        return {path.relative_to(site_packages): path.read_bytes() for path in files}


def install_release(wheels: Path, directory: Path) -> InstalledRelease:
    [pure] = wheels.glob("kvorum-*-any.whl")
    release = InstalledRelease(pure.name.split("-")[1], directory / "packages", directory / "venv")
    download = (sys.executable, "-m", "pip", "download", f"--dest={release.package_dir}")
    run_command(*download, f"{pure}[{_EXTRAS}]")
    for compiled in wheels.glob("kvorum*linux*.whl"):
        shutil.copy(compiled, release.package_dir)
    run_command(sys.executable, "-m", "venv", "--without-pip", release.venv)
    release.install(release)
    return release
