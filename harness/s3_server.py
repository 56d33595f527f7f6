"""A real S3 server for tests."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.build_cache import ensure_virtualenv
from harness.flaky_proxy import FlakyProxy
from harness.free_ports import free_port
from harness.polling import wait_for
from harness.prerequisites import require_prerequisite
from harness.random_seeds import get_session_seed
from harness.user_project import ROOT

S3_ACCESS_KEY, S3_SECRET_KEY = "somebody", "a-secret-of-this-test"


@contextmanager
def run_in_background(command: Sequence[str | Path], **environ: str) -> Iterator[None]:
    """Run a command in the background, and terminate it when the block exits."""
    with subprocess.Popen(command, env=os.environ | environ) as process:
        try:
            yield
        finally:
            process.terminate()


def is_port_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class ProxiedS3Bucket(NamedTuple):
    """A bucket on a local S3 server, reached through a fault-injecting proxy."""

    proxy: FlakyProxy
    url: str


@pytest.fixture
def s3_bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ProxiedS3Bucket]:
    bin_dir, reason = ensure_virtualenv(ROOT / "tests/interop/requirements/s3.txt")
    require_prerequisite(bin_dir is not None, reason)
    assert bin_dir is not None
    port = free_port()
    (tmp_path / "store" / "bucket").mkdir(parents=True)
    command = [bin_dir / "nanio", "serve", "--data-dir", tmp_path / "store", "--port", str(port)]
    credentials = {"NANIO_ACCESS_KEY": S3_ACCESS_KEY, "NANIO_SECRET_KEY": S3_SECRET_KEY}
    with (
        FlakyProxy(port, get_session_seed()) as proxy,
        run_in_background((*command, "--host=127.0.0.1"), **credentials),
    ):
        for name, value in {
            "AWS_ACCESS_KEY_ID": S3_ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": S3_SECRET_KEY,
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{proxy.port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
        }.items():
            monkeypatch.setenv(name, value)
        wait_for(lambda: is_port_listening(port), "the S3 server")
        yield ProxiedS3Bucket(proxy, "s3://bucket/prod")


def get_s3_environment() -> dict[str, str]:
    """Return the variables that `s3_bucket` has set, for processes that do not inherit them."""
    return {name: value for name, value in os.environ.items() if name.startswith("AWS_")}
