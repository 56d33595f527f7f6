"""What is read from disks: when certificates end, and how much room there is."""

from __future__ import annotations

import os
import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.config import diskfacts, make_config, parse_urls
from kvorum.common.config.diskfacts import DiskFacts
from tests.harness.certificates import Authority, put, replace
from tests.harness.embedded import story


def config_with(folder: Path, **settings: Any) -> Any:
    urls = parse_urls("https://127.0.0.1:0")
    return make_config(data_dir=str(folder), listen_client_urls=urls, **settings)


def days_left(facts: DiskFacts) -> dict[str, int]:
    now = datetime.now(UTC).timestamp()
    return {one.use: round((one.ends / 1000 - now) / 86400) for one in facts.certificates}


@story
async def test_each_certificate_in_use_with_its_end(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "ca")
    server = authority.issue("n1", days=50)
    peer = authority.issue("peer", days=120)
    facts = DiskFacts(
        config_with(
            tmp_path,
            cert_file=server.cert,
            key_file=server.key,
            peer_cert_file=peer.cert,
            peer_key_file=peer.key,
            peer_trusted_ca_file=authority.ca,
        )
    )
    await facts.look()
    # The authority's own certificate lasts 30 days, and all are 20 days old.
    assert days_left(facts) == {"server": 30, "peer": 100, "peer CA": 10}
    assert [one.name for one in facts.certificates] == ["n1", "peer", "ca"]

    replace(server, authority.issue("n1", file="next", days=400))
    await facts.look()
    assert days_left(facts)["server"] == 380


@story
async def test_one_that_cannot_be_read_is_left_out(tmp_path: Path) -> None:
    server = Authority(tmp_path / "ca").issue("n1")
    config = config_with(tmp_path, cert_file=server.cert, key_file=server.key)
    put(server.cert, b"nothing")
    facts = DiskFacts(config)
    await facts.look()
    assert facts.certificates == []
    assert facts.space is not None


@story
async def test_a_disk_that_hangs_keeps_nobody_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts = DiskFacts(make_config(data_dir=str(tmp_path)))
    await facts.look()
    known = facts.space
    answers = threading.Event()
    looks: list[str] = []

    def hang(folder: str) -> os.statvfs_result:
        looks.append(folder)
        answers.wait()
        raise OSError

    monkeypatch.setattr(diskfacts.os, "statvfs", hang)
    await facts.look()
    await facts.look()
    assert facts.space == known
    assert len(looks) == 1  # no thread for each question
    answers.set()
