"""The resources of a killed process become available to others when its leases expire."""

from __future__ import annotations

import subprocess

import pytest

from harness.hide_nonportable_apis import make_python_command
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS
from kvorum import Client, WaitTimeout
from kvorum.recipes import Barrier, Queue, ReadWriteLock

HOLDER_SCRIPT = """
import sys, threading
from kvorum import Client
from kvorum.recipes import Barrier, Queue, ReadWriteLock

endpoint, name = sys.argv[1:]
db = Client(endpoint)
with ReadWriteLock(db, f"{name}/lock").write(ttl=1), Queue(db, f"{name}/queue").take(ttl=1) as job:
    barrier = Barrier(db, f"{name}/barrier", parties=3)
    threading.Thread(target=barrier.wait, kwargs={"ttl": 1}).start()
    while not db.count(prefix=f"{name}/barrier/"):
        pass
    print(job.text, flush=True)
    sys.stdin.read()
"""


@pytest.mark.realtime
def test_killed_process_releases_lock_job_and_barrier_slot(
    store: MemberProcess, db: Client, name: str
) -> None:
    lock = ReadWriteLock(db, f"{name}/lock")
    queue = Queue(db, f"{name}/queue")
    queue.put("mail")
    process = subprocess.Popen(
        [*make_python_command(HOLDER_SCRIPT), store.endpoint, name],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    with process:
        assert process.stdout is not None
        assert process.stdout.readline() == "mail\n"
        with pytest.raises(WaitTimeout), lock.read(timeout=0):
            raise AssertionError
        process.kill()
    with lock.write(timeout=HANG_SECONDS), queue.take(timeout=HANG_SECONDS) as job:
        assert (job.text, job.attempt) == ("mail", 2)
    # Wait for the barrier key to expire too, since it has a separate lease.
    while db.count(prefix=f"{name}/barrier/"):
        pass
    with pytest.raises(TimeoutError):  # the killed process no longer counts as a party
        Barrier(db, f"{name}/barrier", parties=2).wait(timeout=0.2)
