"""An application for `test_faults`: ``worker.py NAME JOURNAL blocking|async``.

It announces itself and holds a lock of its own, for as long as it lives. With a second client, it
keeps competing for a shared lock. It takes commands on standard input, and appends what it sees to
a journal outside the store.
"""

import asyncio
import json
import os
import shutil
import sys
import tempfile
import threading
import time
import traceback
from contextlib import suppress
from itertools import count

from kvorum import LeaseLost, OutcomeUnknown, Put, Unavailable, WaitTimeout, embed
from kvorum._common.clocks import boottime

OWN_TTL, SHARED_TTL, PATIENCE = 90, 2, 60
name, journal_path, kind = sys.argv[1:]
journal = os.open(journal_path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
stopping, competing = threading.Event(), threading.Event()
# The shared lock is so short that faults do end it, or keep it from being acquired.
EXPECTED_ERRORS = (LeaseLost, OutcomeUnknown, Unavailable, WaitTimeout)


def record(*fields):
    os.write(journal, f"{json.dumps(fields)}\n".encode())


def record_hold(lock, since):
    until = time.monotonic()
    if lock.held:
        record("held", since, until)


def compete():
    with embed.local("data") as db:
        with db.lock(f"first/{name}"):  # imports and the client's thread need descriptors
            competing.set()
        for number in count():
            if stopping.wait(0.02):
                return
            with suppress(*EXPECTED_ERRORS), db.lock("shared", ttl=SHARED_TTL, timeout=1) as lock:
                since, value = time.monotonic(), int(db.get("counter", default="0").text) + 1
                if db.commit(
                    Put("counter", str(value)), Put("last", f"{name} {number}"), when=lock
                ):
                    record("incremented", value, f"{name} {number}")
                record_hold(lock, since)


async def compete_async():
    async with embed.local_async("data") as db:
        async with db.lock(f"first/{name}"):
            competing.set()
        for number in count():
            await asyncio.sleep(0.02)
            if stopping.is_set():
                return
            with suppress(*EXPECTED_ERRORS):
                async with db.lock("shared", ttl=SHARED_TTL, timeout=1) as lock:
                    since, entry = time.monotonic(), await db.get("counter", default="0")
                    value = int(entry.text) + 1
                    changes = Put("counter", str(value)), Put("last", f"{name} {number}")
                    if await db.commit(*changes, when=lock):
                        record("incremented", value, f"{name} {number}")
                    record_hold(lock, since)


def write_without_fence():
    """Use another client than the one that holds the lock."""
    with suppress(OutcomeUnknown):
        writer.put(f"written/{name}", lock.key)


def write_expiring_key(key, ttl):
    sent_at = boottime()
    with suppress(OutcomeUnknown):
        db.put(key, "", ttl=int(ttl))
        # The lease lasts a tenth longer, rounded up.
        record("expiring", key, sent_at + int(ttl), boottime() + int(ttl) + -(-int(ttl) // 10))


def fork(action):
    if child := os.fork():
        return action == "stay" or os.waitpid(child, 0)[1] == 0
    os.close(1)
    if action == "stay":
        time.sleep(20)
        os._exit(0)
    with suppress(*EXPECTED_ERRORS), db.lock(f"child/{name}"):
        db.get("counter")
    sys.exit()


def copy_directory():
    with tempfile.TemporaryDirectory() as copy, suppress(shutil.Error):  # it has sockets
        shutil.copytree("data", f"{copy}/data")


def write_and_die():
    threading.Thread(target=write_without_fence).start()
    time.sleep(0.3)
    fork("stay")  # it keeps the request's connection open
    os._exit(0)


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.05)
    return condition()


def record_error(arguments):
    record("failed", name, "".join(traceback.format_exception(arguments.exc_value)))


threading.excepthook = record_error
db = embed.local("data").with_options(timeout=PATIENCE)
writer = embed.local("data").with_options(timeout=PATIENCE)
lock = db.lock(f"own/{name}", ttl=OWN_TTL).acquire()
db.announce(f"announced/{name}", "", ttl=OWN_TTL).acquire()
write_without_fence()
competitor = threading.Thread(
    target=compete if kind == "blocking" else lambda: asyncio.run(compete_async())
)
competitor.start()
brief_lock = db.lock(f"brief/{name}", ttl=10 * OWN_TTL)
COMMANDS = {
    "held": lambda: lock.held,
    "expire": write_expiring_key,
    "fork": fork,
    "copy": copy_directory,
    "die": write_and_die,
    "acquire": brief_lock.acquire,
    "release": brief_lock.release,
    "free": lambda: wait_until(lambda: not brief_lock.locked()),
    "ready": lambda: wait_until(lambda: db.ready and writer.ready),
}
competing.wait()
print("ready")
for line in iter(sys.stdin.readline, ""):
    command, *arguments = line.split()
    print(COMMANDS[command](*arguments) is not False)
stopping.set()
competitor.join()
