"""Assembles the file system of the container image: ``python rootfs.py DIRECTORY``.

Run this as root on Debian, with the Python of the virtual environment in which Kvorum is installed.
It copies that environment, Python, a shell, and the libraries that they need, under the same paths.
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

USER: Final = 65532
PACKAGE: Final = Path(sysconfig.get_path("platlib"), "kvorum")
PROGRAMS: Final = ("/bin/sh", "/bin/grep", "/bin/sleep")
"""What the start script in kubernetes.yaml and in the Helm chart runs."""
SYSTEM_FILES: Final = (
    "/etc/ld.so.cache",  # tells the loader about libraries in /usr/local
    "/etc/ssl/certs/ca-certificates.crt",  # for backups to a cloud
    "/usr/lib/ssl/cert.pem",  # where OpenSSL looks for these certificates
    "/etc/os-release",  # this file and the next are for vulnerability scanners
    "/etc/debian_version",
)
WRITTEN_FILES: Final = {
    "etc/passwd": f"root:x:0:0::/:/bin/sh\nkvorum:x:{USER}:{USER}::/data:/bin/sh\n",
    "etc/group": f"root:x:0:\nkvorum:x:{USER}:\n",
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


class Image:
    """A directory that receives files from this system."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.files: set[Path] = set()
        """The real paths of the files that were copied."""

    def place(self, path: Path) -> Path:
        """Return where a path of this system is in the image, and create its directory."""
        place = self.root / path.relative_to("/")
        place.parent.mkdir(parents=True, exist_ok=True)
        return place

    def add(self, path: Path) -> None:
        """Copy a file, and all symbolic links that lead to it."""
        for part in (*reversed(path.parents), path):
            if part.is_symlink():
                if not self.place(part).is_symlink():
                    self.place(part).symlink_to(part.readlink())
                target = part.parent / part.readlink() / path.relative_to(part)
                self.add(Path(os.path.normpath(target)))
                return
        if path not in self.files and not path.is_dir():
            self.files.add(path)
            # Keep the modification time, because Python compares it with that in the bytecode.
            shutil.copy2(path, self.place(path))


def main(root: Path) -> None:
    os.umask(0o022)
    root.mkdir()
    image = Image(root)
    for path in _files(Path(sysconfig.get_path("stdlib")).resolve(), UNUSED_IN_PYTHON):
        if path.suffix == ".py":
            # The file system is read-only, so without bytecode, every start would compile these
            # modules. With it, their sources are not needed.
            py_compile.compile(str(path), f"{image.place(path)}c", doraise=True)
        else:
            image.add(path)
    for path in (
        *_files(Path(sys.prefix), UNUSED_IN_PACKAGES),
        *map(Path, PROGRAMS + SYSTEM_FILES),
    ):
        image.add(path)
    for library in _libraries(_binaries(image)):
        image.add(library)
    _strip(image)
    _add_package_records(image)
    for name, text in WRITTEN_FILES.items():
        (root / name).write_text(text)
    (root / "data").mkdir(mode=0o700)
    os.chown(root / "data", USER, USER)


def _files(folder: Path, unused: str) -> Iterator[Path]:
    """Yield the files and links in a directory tree, except where a name matches a pattern."""
    for path in sorted(folder.iterdir()):
        if any(map(path.match, unused.split())):
            continue
        if path.is_dir() and not path.is_symlink():
            yield from _files(path, unused)
        else:
            yield path


def _binaries(image: Image) -> list[Path]:
    """Return the programs and libraries that were copied so far."""
    found = []
    for path in sorted(image.files):
        with path.open("rb") as file:
            if file.read(4) == b"\x7fELF":
                found.append(path)
    return found


def _strip(image: Image) -> None:
    """Remove debug information, which is most of the size of some wheels."""
    for path in _binaries(image):
        if path.is_relative_to(sys.prefix) or path.is_relative_to(sys.base_prefix):
            # Kvorum's compiled modules keep their function names, for profilers.
            is_ours = "kvorum" in path.name or path.is_relative_to(PACKAGE)
            _run("strip", "--strip-debug" if is_ours else "--strip-unneeded", image.place(path))


def _libraries(binaries: list[Path]) -> set[Path]:
    """Return the libraries that these files load. Exits if one is not installed."""
    listed = _run("ldd", *binaries)
    # A library in a wheel finds the others there only through the module that loads it.
    missing = set(re.findall(r"(\S+) => not found", listed)) - {path.name for path in binaries}
    if missing:
        sys.exit(f"these libraries are not installed: {', '.join(sorted(missing))}")
    return {Path(os.path.normpath(path)) for path in re.findall(r"\s(/\S+) \(0x", listed)}


def _add_package_records(image: Image) -> None:
    """Record which Debian packages the files come from, with their licenses. Without these records,
    vulnerability scanners would overlook libraries such as OpenSSL."""
    names = {path.name for path in image.files}
    packages = {"ca-certificates"}  # its bundle is generated, so no list contains it
    for listing in Path("/var/lib/dpkg/info").glob("*.list"):
        owned = (path for path in map(Path, listing.read_text().splitlines()) if path.name in names)
        if any(path.parent.resolve() / path.name in image.files for path in owned):
            packages.add(listing.stem)
    status = _run("dpkg-query", "--status", *sorted(packages))
    image.place(Path("/var/lib/dpkg/status")).write_text(status)
    for package in packages:
        notice = Path("/usr/share/doc", package.partition(":")[0], "copyright")
        if notice.exists():
            image.add(notice)


def _run(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


if __name__ == "__main__":
    main(Path(sys.argv[1]))
