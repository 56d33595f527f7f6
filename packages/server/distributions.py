"""Divides the files of ``src/kvorum`` between the distributions ``kvorum`` and ``kvorum-server``.

Both install into the same package. ``kvorum`` contains the files listed here, and ``kvorum-server``
contains the rest, so every file is in exactly one distribution. Compiled modules always belong to
the server, even if their source files belong to the client.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from pathlib import Path
from shutil import rmtree
from typing import Final

from setuptools.command.build_py import build_py

CLIENT_FILES: Final = {
    ".": "__init__ compiled_modules entry_points py server_install_check version",
    "client": "*",
    "integrations": "*",
    "recipes": "*",
    # Modules that the client imports. tests/conventions/test_client_only_install.py checks this
    # list.
    "common": (
        "__init__ backoff clocks close_on_fork errors fsync futures key_ranges member_env_file"
        " per_process reserved_names run_dir text_files types"
    ),
    "common/gocompat": "__init__ text_format",
    "bolt": "*",
    "http2": "__init__ client/* core/*",
    "net": "__init__ async_lookup dialer keepalive lookup tls_credentials unix_sockets urls",
    "net/tls": (
        "__init__ certificate_files chain_verification config pem same_subject_certs"
        " san_verification ssl_contexts"
    ),
    "pb": "__init__ authpb descriptors etcdserverpb mvccpb",
    # The client includes just enough of these packages to report that the server is not installed.
    "embed": "__init__",
    "testing": "__init__ pytest_plugin",
}
"""The client's files. Maps each directory to patterns that match file names without their
extension."""

SERVER_VERSION_FILE: Final = "_server.txt"
"""The file in which the server's wheel records its version. ``server_install_check.py`` reads this
file."""


def is_client_file(file: Path) -> bool:
    """Return whether a file belongs to the client. The path is relative to ``src/kvorum``.

    The protobuf type stubs are excluded, because they are large and the client's public API does
    not use any protobuf types.
    """
    return file.suffix != ".pyi" and any(
        fnmatchcase(file.with_suffix("").as_posix(), Path(directory, name).as_posix())
        for directory, names in CLIENT_FILES.items()
        for name in names.split()
    )


class FilteredBuildPyCommand(build_py):
    """Collects only the files that belong to the distribution being built."""

    def run(self) -> None:
        if self.editable_mode:  # an editable install puts all of src/ on sys.path
            return
        package = Path(self.build_lib, "kvorum")
        rmtree(package, ignore_errors=True)  # setuptools would keep files from an earlier build
        super().run()
        is_client = self.distribution.get_name() == "kvorum"
        for path in sorted(package.rglob("*"), reverse=True):  # visit files before their directory
            if path.is_file() and is_client_file(path.relative_to(package)) != is_client:
                path.unlink()
            elif path.is_dir() and not any(path.iterdir()):
                path.rmdir()
        if not is_client:
            (package / SERVER_VERSION_FILE).write_text(self.distribution.get_version())
