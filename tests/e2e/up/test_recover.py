"""``kvorumctl recover`` in clusters of ``embed.join`` and ``kvorum up``."""

from __future__ import annotations

import fcntl
import random
import re
import shutil
import signal
import time
from pathlib import Path

import pytest

from harness.forkserver import get_fork_server
from harness.polling import wait_for
from harness.random_seeds import get_session_seed
from harness.simulated_hosts import BASE_ENV, SimulatedHostFactory
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.recovery_files import RecoveryFiles
from tests.e2e.up.bad_year import run_ctl, wait_for_advice
from tests.e2e.up.writer_processes import (
    CLUSTER_SECRET,
    TIMEOUT_SECONDS,
    WriterFactory,
    allocate_addresses,
    kill_all,
    read_ack_times,
    start_all,
)

NEW_SECRET = "another-secret-just-as-guessable"


def kill_recoveries(member_dir: MemberDir, rng: random.Random, count: int) -> None:
    """Start the command, and kill it at a random moment after it has taken its lock."""
    files, env = RecoveryFiles(member_dir), BASE_ENV | {"KVORUM_DIR": member_dir.path}
    for _ in range(count):
        with Path(member_dir.path).with_name("recover.log").open("ab") as log:
            command = get_fork_server().spawn(["kvorumctl", "recover", "--yes"], env, log)
        wait_for(
            lambda command=command: files.is_running() or command.poll() is not None,
            "the lock",
            timeout=TIMEOUT_SECONDS,
        )
        time.sleep(rng.uniform(0, 3))
        command.kill()
        command.wait()


def test_join_is_recovered_during_change_of_secret(
    writer_factory: WriterFactory, pytestconfig: pytest.Config
) -> None:
    """One instance loses its disk, and one is down. It comes back after the recovery."""
    addresses = allocate_addresses(3)
    writers = [
        writer_factory(instances=addresses, address=address, fallback_secrets=[NEW_SECRET])
        for address in addresses
    ]
    survivor, emptied, outdated = writers
    start_all(writers)
    assert "needs no recovery" in run_ctl(survivor.member_dir, "kvorumctl recover --yes", code=1)
    survivor.stop()
    survivor.secret, survivor.settings["fallback_secrets"] = NEW_SECRET, [CLUSTER_SECRET]
    start_all([survivor])
    written = set(read_ack_times(writers))
    survivor.wait_for_write()
    kill_all([emptied, outdated])
    emptied.delete_data()
    emptied.start()
    reason = f"{outdated.address} is not responding, and {emptied.address} has an empty data dir"
    for writer in survivor, emptied:
        writer.wait_for_text(reason)
    wait_for_advice(emptied.member_dir, f"{reason}.* kvorumctl recover` on {survivor.address}")

    kills = 12 if pytestconfig.getoption("long") else 2
    kill_recoveries(survivor.member_dir, random.Random(get_session_seed()), kills)
    if not RecoveryFiles(survivor.member_dir).read_token():
        run_ctl(survivor.member_dir, "kvorumctl recover --yes")
    emptied.wait_for_line("ack")
    assert written <= survivor.fetch_keys()

    acknowledged = read_ack_times([outdated])
    outdated.start()
    outdated.wait_for_text("was recovered without this instance")
    assert read_ack_times([outdated]) == acknowledged
    assert "already" in run_ctl(outdated.member_dir, "kvorumctl recover --yes", code=1)
    shutil.move(outdated.member_dir.data_dir, f"{outdated.member_dir.path}.old")
    assert written <= outdated.fetch_keys()
    wait_for_advice(survivor.member_dir, "No problems found")


def test_replaced_member_is_not_recovered(writer_factory: WriterFactory) -> None:
    """It does not know its replacement, which has more recent data."""
    addresses = allocate_addresses(4)
    writers = [
        writer_factory(instances=addresses, address=address, replace_after=1)
        for address in addresses
    ]
    replaced, *emptied, replacement = writers
    start_all(writers)
    kill_all([replaced])
    wait_for(
        lambda: "published local member" in replacement.log, "the member", timeout=TIMEOUT_SECONDS
    )
    replacement.wait_for_write()
    kill_all(emptied)
    for writer in emptied:
        writer.delete_data()
        writer.start()
    for writer in emptied:
        writer.wait_for_text("no majority")
    wait_for(lambda: "no majority" in replacement.output, "the loss", timeout=TIMEOUT_SECONDS)
    refusal = run_ctl(replaced.member_dir, "kvorumctl recover --yes", code=1)
    assert re.search(rf"{replacement.address}-\w+ has more recent data", refusal)


def read_revision(member_dir: MemberDir) -> int:
    with member_dir.load_access().create_client() as db:
        return db.with_options(timeout=TIMEOUT_SECONDS).revision()


def test_second_recovery_from_older_data_raises_revision_again(
    writer_factory: WriterFactory,
) -> None:
    addresses = allocate_addresses(3)
    writers = [writer_factory(instances=addresses, address=address) for address in addresses]
    first, older, _ = writers
    start_all(writers)
    kill_all(writers[1:])
    run_ctl(first.member_dir, "kvorumctl recover --yes")
    first.wait_for_write()
    older.start()
    older.wait_for_text("was recovered without this instance")
    reached = read_revision(first.member_dir)
    kill_all([first])
    first.delete_data()
    first.start()
    first.wait_for_text(f"`kvorumctl recover` on {older.address}")
    run_ctl(older.member_dir, "kvorumctl recover --yes")
    first.wait_for_write()
    assert reached + 10_000 < read_revision(older.member_dir) < 10**14


def test_starting_member_waits_while_its_database_is_inspected(machines):
    machine = machines("n1")
    machine.up()
    machine.stop()
    log = Path(machine.member_dir.log_file)
    with Path(machine.member_dir.data_dir, "member/snap/kvorum.mdb").open("rb") as database:
        fcntl.flock(database, fcntl.LOCK_SH)
        machine.spawn_kvorum_up()
        wait_for(lambda: "reads the database" in log.read_text(), "the member to wait")
    machine.wait_for_line("is ready")
    machine.run_ctl("put", "key", "value")


def test_up_is_recovered_and_old_majority_stops(
    machines: SimulatedHostFactory, pytestconfig: pytest.Config
) -> None:
    """The operator wrongly confirms that two members are gone."""
    survivor, *others = (machines(name) for name in ("n1", "n2", "n3"))
    token = survivor.up()
    for machine in others:
        token = machine.up("--join", token)
    with survivor.make_client() as db:
        revision = db.put("key", "value")
        (before,) = {status.leader for status in db.cluster.status()}
    for machine in others:
        machine.stop(signal.SIGKILL)
    kills = 12 if pytestconfig.getoption("long") else 2
    kill_recoveries(survivor.member_dir, random.Random(get_session_seed()), kills)
    survivor.run_ctl("recover", "--yes")
    with survivor.make_client() as db:
        assert db.with_options(timeout=TIMEOUT_SECONDS).get("key", default="").text == "value"
        assert revision + 10**9 < db.put("key", "newer") < 10**14
        assert [member.id == before for member in db.cluster.members()] == [False]
    for machine in others:
        machine.spawn_kvorum_up()
    for machine in others:
        assert machine.process is not None
        wait_for(lambda m=machine: m.process.poll() is not None, "a stop", timeout=TIMEOUT_SECONDS)
        assert "removed" in machine.output
