"""By default, an embedded member is only reachable through a socket in its directory."""

from __future__ import annotations

import os
import socket
import stat
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from harness.async_runner import async_test
from harness.polling import HANG_SECONDS
from harness.server_binaries import EtcdBinaries
from kvorum import AsyncClient, Client, embed
from kvorum._member.backend.errors import DatabaseLockedError

pytestmark = pytest.mark.realtime

ODD_NAME = "a,b@c %41#?é"


def read_key(program: str | Path, url: str) -> str:
    command = [program, "--endpoints", url, "get", "key", "--print-value-only"]
    return subprocess.check_output(command, text=True, timeout=HANG_SECONDS).strip()


@pytest.mark.parametrize("name", ["data", f"{ODD_NAME}/{'x' * 120}"], ids=["plain", "odd"])
def test_member_listens_only_on_a_private_socket(tmp_path: Path, name: str) -> None:
    path = tmp_path / name / "member" / "kvorum.sock"
    umask = os.umask(0)
    try:
        member = embed.start(data_dir=tmp_path / name, log_level="error")
    finally:
        os.umask(umask)
    try:
        assert [url.socket_path for url in member.config.listen_client_urls] == [str(path)]
        assert member.config.listen_peer_urls == ()
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        with pytest.raises(DatabaseLockedError):  # which must leave the socket alone
            embed.start(data_dir=tmp_path / name, log_level="fatal")
        with Client(member.client_url, timeout=HANG_SECONDS) as db, db.lock("lock"):
            db.put("key", "value")
            assert list(db.cluster.members()[0].client_urls) == [member.client_url]
        assert read_key(Path(sys.executable).with_name("kvorumctl"), member.client_url) == "value"
    finally:
        member.stop()
    assert not path.exists()


@async_test
async def test_socket_of_a_killed_member_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    os.makedirs("data/member", 0o700)
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind("data/member/kvorum.sock")
    async with (
        embed.Member(embed.config(data_dir="data", log_level="error")) as member,
        AsyncClient(member.client_url, timeout=HANG_SECONDS) as db,
    ):
        await db.put("key", "value")


def test_named_addresses_stay(tmp_path: Path) -> None:
    url = "http://127.0.0.1:1"
    config = embed.config(data_dir=tmp_path, listen_client_urls=url)
    assert [*map(str, config.listen_client_urls + config.advertise_client_urls)] == [url, url]
    config = embed.config(data_dir=tmp_path, advertise_client_urls=url)
    assert [*map(str, config.advertise_client_urls)] == [url]
    assert config.listen_client_urls[0].is_unix


def test_etcdctl_accepts_the_url(etcd35: EtcdBinaries) -> None:
    with (
        TemporaryDirectory(dir="/tmp") as short,  # etcdctl has no way around the limit for paths
        embed.run(data_dir=f"{short}/{ODD_NAME}", log_level="error") as member,
        Client(member.client_url, timeout=HANG_SECONDS) as db,
    ):
        db.put("key", "value")
        assert read_key(etcd35.etcdctl, member.client_url) == "value"
