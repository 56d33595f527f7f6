"""How a store of ``embed.local`` becomes a cluster of ``embed.join``."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.polling import wait_for
from harness.random_seeds import make_rng
from kvorum import AccessDenied, InvalidRequest, Unavailable, embed
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.local.stores import OPEN, Machine
from tests.e2e.up.bad_year import run_ctl
from tests.e2e.up.writer_processes import CLUSTER_SECRET, TIMEOUT_SECONDS, allocate_addresses


def create_local(directory: Path) -> None:
    with embed.local(directory) as db:
        db.put("origin", directory.name)


def assert_strangers_are_refused(directory: Path, address: str) -> None:
    if (access := MemberDir(str(directory)).load_access()) is not None:
        with (
            access.create_anonymous_client([f"https://{address}"]) as stranger,
            pytest.raises((AccessDenied, Unavailable)),
        ):
            stranger.with_options(timeout=0.05).get("origin")


def test_growth_survives_kills_and_never_lets_strangers_in(machine: Machine) -> None:
    create_local(machine.data_dir)
    addresses, rng = allocate_addresses(1), make_rng()
    arguments = f"{addresses}, secret={CLUSTER_SECRET!r}, data_dir='data', members=1"
    code = f"from kvorum import embed\nembed.join({arguments})"
    log = machine.data_dir / "kvorum.log"
    for has_reached_step in (
        (machine.data_dir / "instance.json").exists,
        lambda: not (machine.data_dir / "local.id").exists(),
        lambda: "added a user" in log.read_text(),
        lambda: "enabled authentication" in log.read_text(),
    ):
        machine.start("-c", f"{code}\ninput()")
        wait_for(has_reached_step, "the next step", interval=0.002)
        if rng.random() < 0.5:
            assert_strangers_are_refused(machine.data_dir, addresses[0])
        machine.kill_all()
    with embed.join(addresses, secret=CLUSTER_SECRET, data_dir=machine.data_dir, members=1) as db:
        assert db.get("origin")
        assert_strangers_are_refused(machine.data_dir, addresses[0])


def test_growth_does_not_revive_expired_keys(machine: Machine) -> None:
    machine.run(f"{OPEN}db.put('expired', '', ttl=50)\ndb.put('valid', '', ttl=500)")
    machine.change_clocks(sleep=100)
    arguments = f"{allocate_addresses(1)}, secret={CLUSTER_SECRET!r}, data_dir='data', members=1"
    start = f"from kvorum import embed\ndb = embed.join({arguments})\n"
    assert machine.run(f"{start}print(*(entry.key for entry in db.range(prefix='')))") == "valid"


@pytest.mark.parametrize("hours", [2, -50 * 365 * 24])
def test_wrong_clock_does_not_lock_a_cluster_out(machine: Machine, hours: int) -> None:
    """OpenSSL checks the certificates by the right clock, as it does once that is corrected."""
    (machine.directory / "sitecustomize.py").write_text(f"""
import datetime
from kvorum._hosting.provisioning import ca

class WrongClock(datetime.datetime):
    @classmethod
    def now(cls, zone):
        return datetime.datetime.now(zone) + datetime.timedelta(hours={hours})

ca.datetime = WrongClock
""")
    arguments = f"{allocate_addresses(1)}, secret={CLUSTER_SECRET!r}, data_dir='data', members=1"
    code = f"from kvorum import embed\nembed.join({arguments}, timeout=60).put('key', '')"
    machine.run(code, env=machine.env | {"PYTHONPATH": str(machine.directory)})
    machine.run(code)


def test_join_that_found_no_cluster_leaves_the_directory_usable(tmp_path: Path) -> None:
    addresses = allocate_addresses(3)
    with embed.join(
        addresses, secret=CLUSTER_SECRET, data_dir=tmp_path, address=addresses[0], wait=False
    ) as db:
        wait_for(lambda: "is not responding" in db.reason, "the wait", timeout=TIMEOUT_SECONDS)
    create_local(tmp_path)


def test_doctor_says_why_a_local_store_does_not_grow(tmp_path: Path) -> None:
    create_local(tmp_path)
    addresses, member_dir = allocate_addresses(3), MemberDir(str(tmp_path))
    with embed.join(
        addresses, secret=CLUSTER_SECRET, data_dir=tmp_path, address=addresses[0], wait=False
    ):
        wait_for(
            lambda: addresses[1] in run_ctl(member_dir, "kvorumctl doctor", code=None), "the reason"
        )


@pytest.mark.long
def test_directory_adopts_a_secret_once(tmp_path: Path) -> None:
    create_local(tmp_path)
    addresses = allocate_addresses(1)
    with embed.join(addresses, secret=CLUSTER_SECRET, data_dir=tmp_path, members=1) as db:
        assert db.get("origin")
        with pytest.raises(InvalidRequest, match=rf"different secret.*: {os.getpid()} \("):
            embed.join(addresses, secret=CLUSTER_SECRET * 2, data_dir=tmp_path, members=1)
        with pytest.raises(InvalidRequest, match=r"in use with embed\.join"):
            embed.local(tmp_path)
    with pytest.raises(InvalidRequest, match=r"embed\.local cannot use it"):
        embed.local(tmp_path)
    with pytest.raises(InvalidRequest, match="a different secret"):
        embed.join(addresses, secret=CLUSTER_SECRET * 2, data_dir=tmp_path, members=1)


@pytest.mark.long
def test_two_directories_with_data_are_never_merged(tmp_path: Path) -> None:
    addresses = allocate_addresses(3)

    def join(stack: ExitStack, *names: str) -> list[embed.InstanceClient]:
        clients = (
            embed.join(
                addresses, secret=CLUSTER_SECRET, data_dir=tmp_path / name, address=own, wait=False
            )
            for name, own in zip(names, addresses, strict=False)
        )
        return list(map(stack.enter_context, clients))

    def wait_for_reason(clients: list[embed.InstanceClient], text: str) -> None:
        wait_for(lambda: all(text in db.reason for db in clients), text, timeout=TIMEOUT_SECONDS)

    create_local(tmp_path / "kept")
    create_local(tmp_path / "other")
    with ExitStack() as stack:
        wait_for_reason(join(stack, "kept"), "is not responding")
    with ExitStack() as stack:
        wait_for_reason(join(stack, "kept", "other", "empty")[:2], "never merged")
    with embed.local(tmp_path / "other") as db:
        assert db.get("origin", default="").text == "other"
    with ExitStack() as stack:
        clients = join(stack, "kept", "second", "third")
        wait_for(lambda: all(db.ready for db in clients), "the cluster", timeout=TIMEOUT_SECONDS)
        assert len(clients[0].cluster.members()) == 3
        assert {db.get("origin", default="").text for db in clients} == {"kept"}
