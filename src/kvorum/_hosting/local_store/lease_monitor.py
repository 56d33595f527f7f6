"""Ends leases by the rules of one machine.

- The leases of a process that has died end at once. The only proof of that is the end of its lock
  on a file (`kvorum.client.lease_holder`). Without proof, the lessor ends them as in a cluster.
- Time passes while the store is stopped, and for some leases while it sleeps (`lease_deadlines`).

Requests wait while such a lease is overdue, so none sees its keys.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, NoReturn

from kvorum._common import errors
from kvorum._common.clocks import boottime
from kvorum._common.errors import EtcdError
from kvorum._common.log import get_logger
from kvorum._common.reserved_names import HOLDER_METADATA
from kvorum._common.run_dir import HOLDERS_DIR, get_holder_name
from kvorum._common.types import LeaseID
from kvorum._hosting.local_store.deadline_file import DeadlineFile, read_clocks
from kvorum._hosting.local_store.lease_deadlines import LeaseDeadlines
from kvorum._member.api.rpc.unary import fail_call
from kvorum._member.lease.lessor import Lease
from kvorum._member.server.consensus.awaitable_requests import RequestFailedError, propose_and_wait
from kvorum._member.server.maintenance.lease_expiry import EXPIRY_BATCH_SIZE
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import GrpcMethod, ServerCall
from kvorum._wire.pb import etcdserverpb as pb

CHECK_INTERVAL_SECONDS: Final = 0.2
_MAX_CHECK_AGE_SECONDS: Final = 0.8
"""After a longer time without a check, because of a pause or sleep, requests wait for the next."""
_MIN_STALE_LINES: Final = 1000
"""The file of deadlines is rewritten once it has this many more lines than there are leases."""

lg = get_logger()


class LeaseMonitor:
    """Create this once the member leads, and before it serves. ``on_deadline`` gets each `boottime`
    until which no lease is overdue."""

    def __init__(self, server: Server, run_dir: str, on_deadline: Callable[[float], None]) -> None:
        self._server = server
        self._on_deadline = on_deadline
        self._lessor = server.state.lessor
        self._proposer = server.consensus.proposer
        self._holders_dir = os.path.join(run_dir, HOLDERS_DIR)
        self._file = DeadlineFile(run_dir)
        self._deadlines = LeaseDeadlines()
        self._saved_at = read_clocks()
        self._check_by = 0.0
        """From this `boottime` on, requests wait for a check."""
        self._is_check_due = asyncio.Event()
        self._waiting: list[tuple[ServerCall, Callable[[], None]]] = []

    async def start(self) -> None:
        """Give the leases the time that they had left, and end those that have none."""
        saved = self._file.load(now := read_clocks())
        for lease in self._lessor.list_leases():
            seconds, is_renewed = saved.get(lease.id) or (lease.ttl, self._has_holder(lease))
            seconds = min(seconds, lease.ttl)
            self._lessor.set_expiry(lease.id, now.awake + seconds)
            self._deadlines.set(lease.id, seconds, now, is_renewed=is_renewed)
        self._lessor.on_extended = self._on_extended
        self._save_all()
        with suppress(EtcdError, RequestFailedError):  # requests then get the error
            await self._check()
        self._server.tasks.spawn(self._run())

    def wrap_handler(self, method: GrpcMethod) -> Callable[..., None]:
        """Return a handler that lets the method's calls wait while a check is due."""
        handler = method.handler

        def handle_unary(call: ServerCall, message: bytes) -> None:
            if boottime() < self._check_by:
                handler(call, message)
            else:
                self._wait_for_check(call, partial(handler, call, message))

        def handle_stream(call: ServerCall) -> None:
            handler(call)
            if boottime() >= self._check_by:
                call.pause_reading()
                self._wait_for_check(call, call.resume_reading)

        return handle_stream if method.streaming else handle_unary

    def _wait_for_check(self, call: ServerCall, resume: Callable[[], None]) -> None:
        self._waiting.append((call, resume))
        self._is_check_due.set()

    # Checks

    def _set_deadline(self, deadline: float) -> None:
        self._check_by = deadline
        self._on_deadline(deadline)

    async def _run(self) -> NoReturn:
        try:
            while True:
                timer = self._server.loop.call_later(CHECK_INTERVAL_SECONDS, self._is_check_due.set)
                await self._is_check_due.wait()
                timer.cancel()
                self._is_check_due.clear()
                await self._check_and_resume()
        finally:
            self._lessor.on_extended = None
            self._file.close()

    async def _check_and_resume(self) -> None:
        """Calls that arrive during the check wait for the next one, because further leases may be
        overdue by then."""
        waiting, self._waiting, failure = self._waiting, [], None
        try:
            await self._check()
        except (EtcdError, RequestFailedError) as error:
            failure = error
        for call, resume in waiting:
            try:
                if call.done:
                    continue
                if failure is None:
                    resume()
                else:
                    fail_call(call, "ending leases", failure)
            except Exception as error:
                fail_call(call, call.path, error)

    async def _check(self) -> None:
        now = read_clocks()
        if now.has_jumped_since(self._saved_at):
            self._save_all()
        await self._end_dead_holders()
        await self._revoke(self._deadlines.pop_ended(now))
        self._set_deadline(min(now.boot + _MAX_CHECK_AGE_SECONDS, self._deadlines.get_earliest()))
        if (
            self._file.has_failed
            or self._file.lines > self._lessor.count_leases() + _MIN_STALE_LINES
        ):
            self._save_all()

    async def _revoke(self, leases: list[LeaseID]) -> None:
        """If this fails, the next check tries again."""
        leases = [lease for lease in leases if self._lessor.has_lease(lease)]
        now = read_clocks()
        for lease in leases:
            self._lessor.begin_revoke(lease)
            self._deadlines.set(lease, 0.0, now, is_renewed=False)
            self._set_deadline(0.0)
        for start in range(0, len(leases), EXPIRY_BATCH_SIZE):
            await asyncio.gather(*map(self._revoke_one, leases[start : start + EXPIRY_BATCH_SIZE]))

    async def _revoke_one(self, lease: LeaseID) -> None:
        with suppress(errors.LeaseNotFound):
            await propose_and_wait(self._proposer, "lease_revoke", pb.LeaseRevokeRequest(ID=lease))
        if not self._lessor.has_lease(lease):  # otherwise, a client has reused the ID
            self._deadlines.forget(lease)

    # Holders

    def _has_holder(self, lease: Lease) -> bool:
        return os.path.exists(os.path.join(self._holders_dir, get_holder_name(lease.id)))

    async def _end_dead_holders(self) -> None:
        for name in self._iter_dead_holders():
            leases = [
                one.id for one in self._lessor.list_leases() if get_holder_name(one.id) == name
            ]
            if leases:
                lg.info("ending the leases of a process that has died", leases=len(leases))
                # Its last requests may still be in a socket, or waiting for memory.
                self._proposer.fence((HOLDER_METADATA, name))
                await self._revoke(leases)

    def _iter_dead_holders(self) -> Iterator[str]:
        """Yield each name while its file is locked, and delete the file afterwards. A process that
        has only just created it then notices that it needs another one."""
        names: list[str] = []
        with suppress(OSError):
            names = os.listdir(self._holders_dir)
        for name in names:
            path = os.path.join(self._holders_dir, name)
            with suppress(OSError), ExitStack() as stack:
                stack.callback(os.close, fd := os.open(path, os.O_RDWR))
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                # A living process deletes its file before it gives up the lock.
                if os.path.exists(path):
                    yield name
                    os.unlink(path)

    # Deadlines

    def _on_extended(self, lease: Lease) -> None:
        """Record a grant or a renewal."""
        is_renewed = lease.renewed or self._has_holder(lease)
        deadline = self._deadlines.set(lease.id, lease.ttl, read_clocks(), is_renewed=is_renewed)
        self._set_deadline(min(self._check_by, self._deadlines.get_earliest()))
        self._file.append(deadline)

    def _save_all(self) -> None:
        """Also forget the leases that clients have revoked. After a jump of the clocks, this
        corrects the remaining times that clients are told."""
        self._saved_at = now = read_clocks()
        kept = self._deadlines.keep_only((lease.id for lease in self._lessor.list_leases()), now)
        self._file.rewrite(kept)
        for deadline in kept:
            if not deadline.is_renewed:
                self._lessor.set_expiry(deadline.lease, deadline.at.awake)
