"""How the member of ``embed.local`` and the processes that use it affect each other."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.polling import HANG_SECONDS, LONG_TTL, wait_for
from harness.prerequisites import skip_unless
from kvorum import Client, Unavailable, embed
from kvorum.embed.supervisor import MemberSupervisor
from kvorum.recipes import Queue
from tests.e2e.local.stores import OPEN, Machine, kill
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses, send_signal

FORKING_PROGRAM = """
import os, signal, sys, time
from kvorum import embed

sys.executable = "/bin/false"  # as under uWSGI
db = embed.local("data", wait=False)
if child := os.fork():
    assert os.waitpid(child, 0)[1] == 0
    assert db.with_options(timeout=60).get("from").text == "the child"
    while not db.ready:
        time.sleep(0.01)
else:
    signal.alarm(60)
    db.with_options(timeout=60).put("from", "the child")
    while not db.ready:
        time.sleep(0.01)
    os.kill(db._supervisor.latest._member_pid, signal.SIGKILL)
    while db.ready:
        time.sleep(0.01)
    while not db.ready:
        time.sleep(0.01)
"""

GEVENT_PROGRAM = f"""
from gevent import monkey
monkey.patch_all()
import os
{OPEN}
if child := os.fork():
    assert os.waitpid(child, 0)[1] == 0
else:
    with db.lock("lock"):
        db.put("from", "the child")
"""

ODD_STARTER = """
import os, pathlib, signal, sys
from kvorum import embed
embed.local, embed.join

os.mkdir("app")
for name in ("json", "lmdb", "uvloop"):
    pathlib.Path(f"app/{name}.py").write_text("raise SystemExit('hidden by the application')")
sys.path[:0] = ["app", os.path.abspath("app"), "a:b", "", pathlib.Path("app"), b"bytes", None]
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGINT})
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
os.umask(0o777)
data = os.path.abspath("data")
os.chdir("app")
sys.path.remove(None)
"""


def test_fork_follows_the_member_and_exit_stops_it(machine: Machine) -> None:
    machine.run(FORKING_PROGRAM)
    log = (machine.data_dir / "kvorum.log").read_text()
    assert "closed etcd server" in log.rpartition("restarting local member")[2]


def test_fork_uses_the_known_members_while_it_cannot_attach(tmp_path: Path) -> None:
    with embed.local(tmp_path) as db:
        if not (child := os.fork()):
            try:
                MemberSupervisor._run_thread = lambda _: None
                for _ in range(2):  # the first call begins to attach
                    db.with_options(timeout=30).put("key", "")
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0


def test_fork_under_gevent_prints_no_traceback(machine: Machine) -> None:
    assert "Traceback" not in machine.run(GEVENT_PROGRAM, stderr=subprocess.STDOUT)


@pytest.mark.parametrize("mode", ["local", "join"])
def test_member_keeps_nothing_of_its_starter(machine: Machine, mode: str) -> None:
    arguments = f"{allocate_addresses(1)!r}, secret={CLUSTER_SECRET!r}, members=1, "
    call = f"db = embed.{mode}({arguments if mode == 'join' else ''}data_dir=data, timeout=60)"
    starter = machine.hold(ODD_STARTER + call, stderr=subprocess.STDOUT)
    (member,) = machine.find_members("local_store" if mode == "local" else "autocluster")
    machine.hold(f"from kvorum import embed\ndata = 'data'\n{call}")
    starter.communicate(timeout=HANG_SECONDS)  # until its output is closed
    assert os.readlink(f"/proc/{member}/cwd") == "/"
    assert (machine.data_dir / "run").stat().st_mode & 0o777 == 0o700
    send_signal([member], signal.SIGTERM)
    wait_for(
        lambda: (
            "closed etcd"
            in (machine.data_dir / "kvorum.log").read_text().rpartition("received signal")[2]
        ),
        "a clean stop",
    )


def test_error_before_the_first_report_reaches_the_log(machine: Machine) -> None:
    code = """
import os, time
from kvorum import embed
os.environ["PYTHONHASHSEED"] = "invalid"
db = embed.local("data", wait=False)
while "exited with code 1" not in db.reason:
    time.sleep(0.01)
"""
    assert "PYTHONHASHSEED must be" in machine.run(code, stderr=subprocess.STDOUT)


def test_discarded_clients_are_freed_unless_they_hold_something(machine: Machine) -> None:
    code = """
import gc, os, threading, time
from kvorum import embed

embed.local("data").lock("only-one").acquire()
member = embed.local("data")._supervisor._member_pid
for _ in range(30):
    db = embed.local("data")
    with db.lock("job"):
        db.put("key", "")
while len(os.listdir("/proc/self/fd")) > 40 or threading.active_count() > 10:
    gc.collect()
    time.sleep(0.1)
assert db.lock("only-one").locked() and db._supervisor._member_pid == member
"""
    machine.run(code)
    assert not machine.find_members()


def test_frozen_holder_loses_its_lock_although_the_member_keeps_restarting(
    machine: Machine,
) -> None:
    first = machine.hold(OPEN)
    code = "from kvorum import Client\ndb = Client()\ndb.lock('lock', ttl=5).acquire()"
    holder = machine.hold(code, env=machine.env | {"KVORUM_DIR": "data"})
    send_signal([holder.pid], signal.SIGSTOP)
    first.communicate(timeout=HANG_SECONDS)
    time.sleep(5)
    assert machine.run(f"{OPEN}print(db.lock('lock').locked())") == "False"


def test_lock_that_was_requested_before_the_store_ran_ends_with_its_process(
    machine: Machine,
) -> None:
    start = (
        "from kvorum import embed\ndb = embed.local('data', wait=False).with_options(timeout=60)"
    )
    kill([machine.hold(f"{start}\ndb.lock('lock', ttl={LONG_TTL}).acquire()").pid])
    time.sleep(1)
    assert machine.run(f"{OPEN}print(db.lock('lock').locked())") == "False"


def test_daemon_that_closes_all_descriptors_can_use_the_client(machine: Machine) -> None:
    code = """
import os
db.put("key", "")
if not (child := os.fork()):
    os.closerange(3, 1000)
    files = [open(os.devnull) for _ in range(30)]
    with db.lock("lock"):
        print(all(file.read() == "" for file in files))
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
"""
    assert machine.run(OPEN + code) == "True"


def test_member_outlives_the_link_through_which_it_was_started(machine: Machine) -> None:
    (release := machine.directory / "release").mkdir()
    (release / "data").symlink_to(machine.data_dir)
    machine.hold(OPEN, cwd=release)
    with embed.local(machine.data_dir) as db:
        members = machine.find_members()
        shutil.rmtree(release)
        time.sleep(0.5)
        db.put("key", "")
        assert machine.find_members() == members != []


def test_only_one_process_restarts_the_member(machine: Machine) -> None:
    code = f"import logging\nlogging.basicConfig(level='INFO', filename='log')\n{OPEN}"
    # On a slow machine, the others would give up waiting.
    patient = (
        "from kvorum._hosting.attachment import restart_policy\nrestart_policy.MAX_YIELDS = 10**6\n"
    )
    for _ in range(4):
        machine.hold(patient + code)
    for _ in range(2):
        kill(machine.find_members())
        machine.run(patient + code)
    assert "another process has started" not in (machine.directory / "log").read_text()


def test_ttl_applies_without_proof_of_death(machine: Machine) -> None:
    holder = machine.hold(f"{OPEN}db.lock('lock', ttl={LONG_TTL}).acquire()")
    (proof,) = (machine.data_dir / "run" / "holders").iterdir()
    proof.unlink()
    kill([holder.pid])
    time.sleep(1)
    assert machine.run(f"{OPEN}print(db.lock('lock').locked())") == "True"


def test_missed_heartbeat_ends_the_lock_of_a_living_process(machine: Machine) -> None:
    machine.hold(f"{OPEN}db.lock('lock', ttl=2).acquire().heartbeat(0.1)")
    with embed.local(machine.data_dir) as db:
        assert db.lock("lock").acquire(blocking_timeout=HANG_SECONDS)


@pytest.mark.parametrize(
    ("damage", "set_by", "is_kept"),
    [("reboot", 100, False), ("reboot", -1e6, True), ("power cut", 100, True)],
)
def test_key_lives_for_at_most_one_more_ttl(
    machine: Machine, damage: str, set_by: float, *, is_kept: bool
) -> None:
    machine.run(f"{OPEN}db.put('key', '', ttl=50)")
    path = machine.data_dir / "run" / "deadlines"
    lines = path.read_bytes().partition(b"\n")[2]
    path.write_bytes(b"another boot\n" + lines if damage == "reboot" else bytes(100) + lines[:-5])
    machine.change_clocks(set_by=set_by)
    count = f"{OPEN}print(db.count(prefix='key'))"
    assert machine.run(count) == f"{is_kept:d}"
    machine.change_clocks(sleep=55)
    assert machine.run(count) == "0"


def test_locks_are_lost_as_soon_as_the_store_is_gone(tmp_path: Path) -> None:
    lost = threading.Semaphore(0)
    with embed.local(tmp_path / "data") as db:
        lock = db.lock("lock", ttl=LONG_TTL, on_lost=lost.release).acquire()
        lease = db.lease(ttl=LONG_TTL, on_lost=lost.release).acquire()
        (tmp_path / "data").rename(tmp_path / "moved")
        assert all(lost.acquire(timeout=HANG_SECONDS) for _ in range(2))
        assert not lock.held
        assert not lease.held


def test_waiting_calls_wait_until_the_cluster_has_formed(tmp_path: Path) -> None:
    addresses = allocate_addresses(2)
    with ExitStack() as stack, ThreadPoolExecutor() as pool:

        def start(address: str) -> Client:
            arguments = {"secret": CLUSTER_SECRET, "members": 1, "wait": False, "address": address}
            return stack.enter_context(
                embed.join(addresses, data_dir=tmp_path / address, **arguments)
            )

        db = start(addresses[0])
        hasty = db.with_options(timeout=0.5)

        def take_job() -> str:
            with Queue(hasty, "jobs").take() as job:
                return job.text

        def take_lock() -> bool:
            with hasty.lock("lock") as lock:
                return lock.held

        results = [pool.submit(take_job), pool.submit(take_lock)]
        for _ in range(3):
            with pytest.raises(Unavailable, match="has not joined"):
                hasty.get("key")
        Queue(start(addresses[1]).with_options(timeout=HANG_SECONDS), "jobs").put("job")
        assert [result.result(HANG_SECONDS) for result in results] == ["job", True]


def test_worker_of_another_user_is_told_the_cause(machine: Machine) -> None:
    skip_unless(os.geteuid() == 0, "needs root")
    code = """
import os
db.put("key", "")
if not os.fork():
    os.setuid(65534)
    try:
        db.with_options(timeout=0.5).put("key", "")
    except Exception as error:
        print("call:", error)
    try:
        embed.local("data")
    except Exception as error:
        print("start:", error)
    os._exit(0)
os.wait()
"""
    call, start = machine.run(OPEN + code).splitlines()
    assert "as the same user" in call
    assert "as the same user" in start
