"""Each way of starting a member accepts only the directories that it has created."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from harness.polling import HANG_SECONDS
from harness.simulated_hosts import BASE_ENV
from kvorum import InvalidRequest, embed
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses

BIN_DIR = Path(sys.executable).parent
OWNERS = {"local": "embed.local", "join": "embed.join", "up": "`kvorum up`"}


def open_store(mode: str, directory: Path) -> embed.InstanceClient:
    if mode == "local":
        return embed.local(directory)
    return embed.join(allocate_addresses(1), secret=CLUSTER_SECRET, data_dir=directory, members=1)


def run_until_refused(command: str, directory: Path) -> str:
    program, *arguments = command.split()
    env = BASE_ENV | {"KVORUM_DIR": str(directory)}
    result = subprocess.run(
        [BIN_DIR / program, *arguments],
        env=env,
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
    )
    assert result.returncode, command
    return result.stderr


def create_with_up(directory: Path) -> None:
    command = [
        BIN_DIR / "kvorum",
        "up",
        f"--data-dir={directory}",
        "--listen",
        *allocate_addresses(1),
    ]
    with subprocess.Popen(command, env=BASE_ENV, stdout=subprocess.PIPE, text=True) as process:
        assert any("is ready" in line for line in process.stdout)
        process.terminate()


@pytest.mark.parametrize("mode", OWNERS)
def test_directory_belongs_to_one_mode(tmp_path: Path, mode: str) -> None:
    if mode == "up":
        create_with_up(tmp_path)
    else:
        with open_store(mode, tmp_path):
            assert "has no tokens" in run_until_refused("kvorumctl member token", tmp_path)
        for command in ("kvorum up", "kvorum service show"):
            assert f"belongs to {OWNERS[mode]}" in run_until_refused(command, tmp_path)
    plain = "kvorum --data-dir=. --listen-client-urls=unix://c --advertise-client-urls=unix://c --listen-peer-urls=unix://p"
    assert f"belongs to {OWNERS[mode]}" in run_until_refused(plain, tmp_path)
    # The one exception is that embed.join takes over a local store.
    for other in {"up": ("local", "join"), "join": ("local",), "local": ()}[mode]:
        with pytest.raises(InvalidRequest, match=f"belongs to .*{OWNERS[mode]}"):
            open_store(other, tmp_path)
