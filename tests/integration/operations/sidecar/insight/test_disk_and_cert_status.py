"""Tests for reading certificate expiry dates and free disk space."""

from __future__ import annotations

import os
import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from harness.certificates import CertificateAuthority, replace_cert_files, write_atomically
from harness.embedded_member import async_test
from kvorum._member.config import disk_and_cert_status, make_config, parse_urls
from kvorum._member.config.disk_and_cert_status import DiskAndCertStatus, DiskSpace


def make_tls_config(directory: Path, **settings: Any) -> Any:
    urls = parse_urls("https://127.0.0.1:0")
    return make_config(data_dir=str(directory), listen_client_urls=urls, **settings)


def get_days_until_expiry(status: DiskAndCertStatus) -> dict[str, int]:
    now = datetime.now(UTC).timestamp()
    return {cert.use: round((cert.ends / 1000 - now) / 86400) for cert in status.certificates}


@async_test
async def test_every_certificate_in_use_is_reported_with_expiry(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path / "ca")
    server = ca.issue("n1", days=50)
    peer = ca.issue("peer", days=120)
    status = DiskAndCertStatus(
        make_tls_config(
            tmp_path,
            cert_file=server.cert,
            key_file=server.key,
            peer_cert_file=peer.cert,
            peer_key_file=peer.key,
            peer_trusted_ca_file=ca.ca_file,
        )
    )
    await status.refresh()
    # The CA certificate is valid for 30 days, and all certificates were issued 20 days ago.
    assert get_days_until_expiry(status) == {"server": 30, "peer": 100, "peer CA": 10}
    assert [cert.name for cert in status.certificates] == ["n1", "peer", "ca"]

    replace_cert_files(server, ca.issue("n1", file="next", days=400))
    await status.refresh()
    assert get_days_until_expiry(status)["server"] == 380


@async_test
async def test_unreadable_certificate_is_skipped(tmp_path: Path) -> None:
    server = CertificateAuthority(tmp_path / "ca").issue("n1")
    config = make_tls_config(tmp_path, cert_file=server.cert, key_file=server.key)
    write_atomically(server.cert, b"nothing")
    status = DiskAndCertStatus(config)
    await status.refresh()
    assert status.certificates == []
    assert status.data_space is not None


@async_test
async def test_stalled_disk_does_not_block_refresh(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    status = DiskAndCertStatus(make_config(data_dir=str(tmp_path)))
    await status.refresh()
    cached = status.data_space
    released = threading.Event()
    calls: list[str] = []

    def hanging_statvfs(directory: str) -> os.statvfs_result:
        calls.append(directory)
        released.wait()
        raise OSError

    monkeypatch.setattr(disk_and_cert_status.os, "statvfs", hanging_statvfs)
    await status.refresh()
    await status.refresh()
    assert status.data_space == cached
    assert len(calls) == 1  # the second refresh did not start another thread
    released.set()


@async_test
async def test_small_log_disk_does_not_count_against_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    small, large = DiskSpace(1 << 20, 1 << 21), DiskSpace(1 << 40, 1 << 41)
    # /dev is always a separate file system. Nothing is written there.
    monkeypatch.setattr(
        disk_and_cert_status, "_get_disk_space", lambda path: small if path == "/dev" else large
    )
    (tmp_path / "wal").mkdir()
    for wal_dir, wal_space in (("/dev", small), (str(tmp_path / "wal"), None), ("", None)):
        status = DiskAndCertStatus(make_config(data_dir=str(tmp_path), wal_dir=wal_dir))
        await status.start_refresh()
        assert (status.data_space, status.wal_space) == (large, wal_space)
