"""Builds ``kvorum``, the client. The server is built in ``packages/server/``.

This file only contains the settings that must be computed. The rest are in pyproject.toml.
"""

from __future__ import annotations

import sys
from pathlib import Path
from runpy import run_path

from setuptools import setup

ROOT = Path(__file__).resolve().parent
SERVER_DIR = ROOT / "packages/server"
"""Its name must not contain a hyphen. pip would read it as NAME-VERSION, and keep the first wheel
in its cache forever."""


def get_server_requirement() -> str:
    """Return the requirement for the server that matches this client.

    In a git checkout, the requirement points to the server's directory, so that ``pip install
    '.[server]'`` works. In a release, which is built from an sdist, it pins the server to the same
    version as the client.
    """
    if (SERVER_DIR / "pyproject.toml").exists() and "sdist" not in sys.argv:
        source = f" @ {SERVER_DIR.as_uri()}"
    else:
        source = "==" + run_path(str(ROOT / "src" / "kvorum" / "version.py"))["VERSION"]
    return f"kvorum-server{source} ; sys_platform != 'win32'"


setup(
    cmdclass={"build_py": run_path(str(SERVER_DIR / "distributions.py"))["FilteredBuildPyCommand"]},
    extras_require={
        "server": [get_server_requirement()],
        "backup": [get_server_requirement(), "obstore>=0.12", "pyrage>=1.2.1", "zstandard>=0.22"],
        "celery": ["celery>=5.5,<5.7"],  # the broker relies on private names
        "tracing": ["opentelemetry-exporter-otlp-proto-grpc>=1.27", "opentelemetry-sdk>=1.27"],
        "typed": ["msgspec>=0.18"],
    },
)
