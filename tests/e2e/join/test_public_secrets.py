"""A secret that may be public cannot create a cluster, but an existing cluster keeps working."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from harness.simulated_hosts import SimulatedHostFactory
from kvorum import embed
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.up.bad_year import run_ctl
from tests.e2e.up.writer_processes import CLUSTER_SECRET, TIMEOUT_SECONDS, allocate_addresses

PLACEHOLDER = "${KVORUM_CLUSTER_SECRET}"
REFUSAL = "no cluster was created, because the secret contains"
FINDING = "may be public"


def test_instances_refuse_and_then_accept_a_real_secret(tmp_path: Path) -> None:
    addresses = allocate_addresses(3)

    def join(address: str, secret: str) -> embed.InstanceClient:
        directory = tmp_path / str(addresses.index(address))
        return embed.join(
            addresses, secret=secret, data_dir=directory, address=address, timeout=TIMEOUT_SECONDS
        )

    # The coordinator's secret has the same bytes, so only the last instance objects.
    options: dict[str, Any] = {"secret": PLACEHOLDER.encode(), "wait": False}
    with (
        embed.join(addresses, data_dir=tmp_path / "0", address=addresses[0], **options) as first,
        embed.join(addresses, data_dir=tmp_path / "1", address=addresses[1], **options),
    ):
        with pytest.raises(ValueError, match=REFUSAL):
            join(addresses[2], PLACEHOLDER)
        assert not first.ready
    with ThreadPoolExecutor() as pool:
        clients = list(pool.map(join, addresses, [CLUSTER_SECRET] * 3))
        clients[0].put("key", "value")
        list(pool.map(embed.InstanceClient.close, clients))


def test_existing_cluster_restarts_grows_and_is_restored(
    tmp_path: Path, archive_settings: dict[str, str]
) -> None:
    first, second = allocate_addresses(2)
    directory = tmp_path / "first"

    def join(secret: str, address: str = first, data_dir: Path = directory) -> embed.InstanceClient:
        options: dict[str, Any] = {"members": 1, "timeout": TIMEOUT_SECONDS, **archive_settings}
        return embed.join([first], secret=secret, address=address, data_dir=data_dir, **options)

    def run_doctor() -> str:
        return run_ctl(MemberDir(str(directory)), "kvorumctl doctor", code=None)

    with pytest.raises(ValueError, match=REFUSAL):
        join(PLACEHOLDER)
    with join(f"kvorum-exact:{PLACEHOLDER}") as db:
        db.put("key", "value")
        assert FINDING not in run_doctor()
    with join(PLACEHOLDER), join(PLACEHOLDER, second, tmp_path / "second") as standby:
        assert standby.get("key")
        assert FINDING in (output := run_doctor())
        assert "KVORUM_CLUSTER_SECRET" not in output
    shutil.rmtree(directory)
    with join(PLACEHOLDER) as db:
        assert db.get("key")


def test_local_store_does_not_become_a_cluster(tmp_path: Path) -> None:
    with embed.local(tmp_path) as db:
        db.put("key", "value")
    with pytest.raises(ValueError, match=REFUSAL):
        embed.join(allocate_addresses(1), secret=PLACEHOLDER, data_dir=tmp_path, members=1)
    with embed.local(tmp_path) as db:
        assert db.get("key")


@pytest.mark.parametrize(
    ("variables", "error"),
    [
        ({"KVORUM_SECRET": "$ANSIBLE_VAULT;1.1;AES256\n9f86d081884c7d659a2feaa0c5"}, REFUSAL),
        ({"KVORUM_SECRET": f"{CLUSTER_SECRET}\n{PLACEHOLDER}"}, "because a fallback secret"),
        ({"KVORUM_ROOT_PASSWORD": "{{ root_password }}"}, "because KVORUM_ROOT_PASSWORD"),
    ],
)
def test_command_exits(
    machines: SimulatedHostFactory, variables: dict[str, str], error: str
) -> None:
    host, [address] = machines("a"), allocate_addresses(1)
    host.env |= {"KVORUM_SECRET": CLUSTER_SECRET} | variables
    flags = f"--data-dir={host.member_dir.path}", f"--instances={address}", "--members=1"
    host.spawn_kvorum("up", *flags)
    host.wait_for_line(error)
    assert host.process.wait(TIMEOUT_SECONDS) == 1
