"""Assembles the file system of the container image: ``python build_rootfs.py DIRECTORY``.

Run this script as root on Debian, using the interpreter of the virtual environment in which Kvorum
is installed. The script copies that environment, Python itself, a shell, and the libraries that
they need. Every file keeps its original path in the image.
"""

from __future__ import annotations

import os
import py_compile
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Final

USER_ID: Final = 65532
PACKAGE_DIR: Final = Path(sysconfig.get_path("platlib"), "kvorum")
SYSTEM_FILES: Final = (
    "/bin/sh",  # for health checks and hooks that are shell commands
    "/etc/ld.so.cache",  # tells the loader about libraries in /usr/local
    "/etc/ssl/certs/ca-certificates.crt",  # for backups to cloud storage
    "/usr/lib/ssl/cert.pem",  # where OpenSSL looks for these certificates
    "/etc/os-release",  # this file and the next are for vulnerability scanners
    "/etc/debian_version",
)
GENERATED_FILES: Final = {
    "etc/passwd": f"root:x:0:0::/:/bin/sh\nkvorum:x:{USER_ID}:{USER_ID}::/data:/bin/sh\n",
    "etc/group": f"root:x:0:\nkvorum:x:{USER_ID}:\n",
    "etc/nsswitch.conf": "hosts: files dns\n",
}
UNUSED_IN_PYTHON: Final = (
    "site-packages __pycache__ config-* ensurepip venv idlelib lib2to3 pydoc_data turtle* tkinter"
    " _tkinter.* curses _curses* readline.* sqlite3 _sqlite3.* dbm _dbm.* _gdbm.* _uuid.* test"
    " _test* _ctypes_test.* _xxtestfuzz.* xx*"
)
UNUSED_IN_PACKAGES: Final = (
    "tests *.c *.h *.pyx *.pxd *.pxi *.pyi [Aa]ctivate*"
    " _cffi.*.so"  # zstandard's implementation for PyPy
)


class RootfsBuilder:
    """Copies files from this system into the image's root directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.files: set[Path] = set()
        """The real paths of the files that were copied."""

    def prepare_path(self, path: Path) -> Path:
        """Map a system path to its path in the image, and create the parent directory."""
        destination = self.root / path.relative_to("/")
        destination.parent.mkdir(parents=True, exist_ok=True)
        return destination

    def copy_file(self, path: Path) -> None:
        """Copy a file, along with any symbolic links that are followed when its path is
        resolved."""
        for part in (*reversed(path.parents), path):
            if part.is_symlink():
                if not self.prepare_path(part).is_symlink():
                    self.prepare_path(part).symlink_to(part.readlink())
                target = part.parent / part.readlink() / path.relative_to(part)
                self.copy_file(Path(os.path.normpath(target)))
                return
        if path not in self.files and not path.is_dir():
            self.files.add(path)
            # Preserve the modification time, which Python uses to validate cached bytecode.
            shutil.copy2(path, self.prepare_path(path))


def main(root: Path) -> None:
    os.umask(0o022)
    root.mkdir()
    image = RootfsBuilder(root)
    for path in _walk_files(Path(sysconfig.get_path("stdlib")).resolve(), UNUSED_IN_PYTHON):
        if path.suffix == ".py":
            # Python cannot cache bytecode on the image's read-only file system, so it would
            # recompile these modules at every startup. Compile them now, and leave out the source
            # files.
            py_compile.compile(str(path), f"{image.prepare_path(path)}c", doraise=True)
        else:
            image.copy_file(path)
    for path in (
        *_walk_files(Path(sys.prefix), UNUSED_IN_PACKAGES),
        *map(Path, SYSTEM_FILES),
    ):
        image.copy_file(path)
    for library in _find_shared_libraries(_find_elf_binaries(image)):
        image.copy_file(library)
    _strip_binaries(image)
    _add_dpkg_records(image)
    for name, text in GENERATED_FILES.items():
        (root / name).write_text(text)
    (root / "data").mkdir(mode=0o700)
    os.chown(root / "data", USER_ID, USER_ID)


def _walk_files(directory: Path, exclude: str) -> Iterator[Path]:
    """Yield the files and links in a directory tree, skipping names that match `exclude`."""
    for path in sorted(directory.iterdir()):
        if any(map(path.match, exclude.split())):
            continue
        if path.is_dir() and not path.is_symlink():
            yield from _walk_files(path, exclude)
        else:
            yield path


def _find_elf_binaries(image: RootfsBuilder) -> list[Path]:
    """Return the programs and libraries that were copied so far."""
    binaries = []
    for path in sorted(image.files):
        with path.open("rb") as file:
            if file.read(4) == b"\x7fELF":
                binaries.append(path)
    return binaries


def _strip_binaries(image: RootfsBuilder) -> None:
    """Remove debug information, which accounts for most of the size of some wheels."""
    for path in _find_elf_binaries(image):
        if path.is_relative_to(sys.prefix) or path.is_relative_to(sys.base_prefix):
            # Kvorum's compiled modules keep their function names, for profilers.
            is_kvorum = "kvorum" in path.name or path.is_relative_to(PACKAGE_DIR)
            _run_command(
                "strip",
                "--strip-debug" if is_kvorum else "--strip-unneeded",
                image.prepare_path(path),
            )


def _find_shared_libraries(binaries: list[Path]) -> set[Path]:
    """Return the shared libraries that the binaries depend on. Exit with an error if a library is
    missing."""
    output = _run_command("ldd", *binaries)
    # A library that is bundled in a wheel can depend on other bundled libraries. ldd reports those
    # as "not found", because their search path is set only in the extension module that loads them.
    # They are not really missing, so ignore them.
    missing = set(re.findall(r"(\S+) => not found", output)) - {path.name for path in binaries}
    if missing:
        sys.exit(f"these libraries are not installed: {', '.join(sorted(missing))}")
    return {Path(os.path.normpath(path)) for path in re.findall(r"\s(/\S+) \(0x", output)}


def _add_dpkg_records(image: RootfsBuilder) -> None:
    """Record which Debian packages the copied files belong to, and include the packages' licenses.
    Without these records, vulnerability scanners would overlook libraries such as OpenSSL."""
    names = {path.name for path in image.files}
    packages = {"ca-certificates"}  # the CA bundle is generated, so dpkg does not list it
    for listing in Path("/var/lib/dpkg/info").glob("*.list"):
        owned = (path for path in map(Path, listing.read_text().splitlines()) if path.name in names)
        if any(path.parent.resolve() / path.name in image.files for path in owned):
            packages.add(listing.stem)
    status = _run_command("dpkg-query", "--status", *sorted(packages))
    image.prepare_path(Path("/var/lib/dpkg/status")).write_text(status)
    for package in packages:
        notice = Path("/usr/share/doc", package.partition(":")[0], "copyright")
        if notice.exists():
            image.copy_file(notice)


def _run_command(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


if __name__ == "__main__":
    main(Path(sys.argv[1]))
