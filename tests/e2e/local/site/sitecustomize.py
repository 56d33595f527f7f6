"""Runs in every process of a test that has this directory in PYTHONPATH.

The file in TEST_CLOCKS has the seconds for which the machine has slept, and those by which its
clock was set. TEST_BUG names a bug to plant.
"""

import fcntl
import mmap
import os
import struct
import time

with open(os.environ["TEST_CLOCKS"], "rb") as file:
    _offsets = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
_clock_gettime, _time = time.clock_gettime, time.time


def clock_gettime(clock):
    slept, _ = struct.unpack("dd", _offsets)
    return _clock_gettime(clock) + (slept if clock == time.CLOCK_BOOTTIME else 0)


time.clock_gettime = clock_gettime
time.time = lambda: _time() + sum(struct.unpack("dd", _offsets))


def plant_bug(name):
    import asyncio

    from kvorum._common.clocks import boottime
    from kvorum._hosting.local_store import deadline_file, lease_deadlines, lease_monitor
    from kvorum._member.server.consensus.proposer import Proposer
    from kvorum.client import lease_holder, session
    from kvorum.client.aio.transport import Transport
    from kvorum.embed.supervisor import MemberSupervisor

    holder, monitor = lease_holder.LeaseHolder, lease_monitor.LeaseMonitor
    flock = fcntl.flock
    match name:
        case "death is not noticed":
            monitor._iter_dead_holders = lambda _: ()
        case "record locks":
            fcntl.flock = lambda fd, operation: (
                fcntl.lockf if "holders" in os.readlink(f"/proc/self/fd/{fd}") else flock
            )(fd, operation)
        case "late requests are applied":
            Proposer.fence = lambda *_: None
        case "a fork keeps the lock":
            holder.reset_after_fork = lambda self: self._files.clear()
        case "a fork ends the lock":
            holder.reset_after_fork = lambda self: [
                flock(fd, fcntl.LOCK_UN) for fd in self._files.values()
            ]
        case "only the hook resets":
            holder._check_for_fork = lambda _: None
        case "a release gives up":
            Transport.detach = lambda self, plan, **_: asyncio.create_task(
                asyncio.wait_for(self.run(plan), 1.9)
            )
        case "a shortage is fatal":
            MemberSupervisor._use_process = MemberSupervisor._connect_and_listen
        case "the client counts sleep":
            lease = session.Lease
            session.Lease = lambda id, ttl, expires_at, *_: lease(id, ttl, expires_at, boottime)
        case "the member counts sleep":
            monitor._has_holder = lambda *_: False
        case "time stands still during sleep":
            lease_monitor.boottime = deadline_file.boottime = time.monotonic
        case "time stands still while stopped":
            deadline_file.DeadlineFile.load = lambda *_: {}
        case "restarts trust the wall clock":
            lease_deadlines.Deadline.get_seconds_left = lambda self, now, **_: (
                self.at.wall - now.wall
            )
        case _:
            raise SystemExit(f"unknown bug: {name}")


if bug := os.environ.get("TEST_BUG"):
    plant_bug(bug)
