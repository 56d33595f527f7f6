"""Hashes and compares passwords with bcrypt, in separate threads.

By design, one bcrypt hash takes as much time as thousands of other requests. So the number of
threads and of waiting passwords is limited, and clients are served round robin. While passwords are
being hashed, the log's writer does not use the kernel for its syncs
(`WALWriter.set_cpu_saturated`).

The threads have normal priority. With a lower one, the system might suspend a thread while it holds
the GIL, and the event loop would have to wait for it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Final, TypeVar

from kvorum._common.errors import Code, EtcdError
from kvorum._common.futures import shield
from kvorum._common.thread_pool import ThreadPool
from kvorum._member.server.job_limiter import make_budgeted_limiter

MAX_PASSWORD_BYTES: Final = 72
"""Maximum size of a password in bytes. bcrypt ignores any further bytes."""

T = TypeVar("T")


class PasswordTooLong(
    EtcdError, code=Code.UNKNOWN, message="bcrypt: password length exceeds 72 bytes"
):
    """Raised when a new password has more than `MAX_PASSWORD_BYTES` bytes. It is refused because
    any password that starts with the same bytes would also be accepted."""


def hash_password(password: str, cost: int) -> bytes:
    """Return the bcrypt hash of a password. ``cost`` is the binary logarithm of the number of
    rounds. Raises PasswordTooLong."""
    # Imported with the first password, because most members have none.
    import bcrypt

    plaintext = password.encode()
    if len(plaintext) > MAX_PASSWORD_BYTES:
        raise PasswordTooLong
    return bcrypt.hashpw(plaintext, bcrypt.gensalt(cost, prefix=b"2a"))


def verify_password(password: str, hashed: bytes) -> bool:
    """Whether ``hashed`` is the hash of this password. Return false if ``hashed`` is not a valid
    hash."""
    import bcrypt

    try:
        # The library raises an error for longer ones.
        return bcrypt.checkpw(password.encode()[:MAX_PASSWORD_BYTES], hashed)
    except ValueError:
        return False


class PasswordHasher:
    """The threads that hash passwords. ``cost`` is ``--bcrypt-cost``; each increment doubles the
    time. ``on_busy_change`` is called with true when hashing starts, and with false when no more
    passwords are waiting. The methods need a ``client``, because clients are served round robin."""

    def __init__(
        self,
        cost: int,
        loop: asyncio.AbstractEventLoop,
        *,
        budget_bytes: int,
        on_busy_change: Callable[[bool], None],
    ) -> None:
        self.cost = cost
        self._loop = loop
        self._on_busy_change = on_busy_change
        self._pending = 0
        self._limiter = make_budgeted_limiter(os.cpu_count() or 1, budget_bytes)
        self._threads: ThreadPool | None = None
        self._dummy_hash = b"$2a$%02d$" % self.cost + b"." * 53
        """A hash that no password has, to compare with if the user does not exist."""

    async def hash(self, password: str, client: object) -> bytes:
        """Hash a password. Raises PasswordTooLong or errors.MemoryBudgetExhausted."""
        return await self._run_in_thread(lambda: hash_password(password, self.cost), client)

    async def verify(self, password: str, hashed: bytes | None, client: object) -> bool:
        """Whether a password has this hash. None means that the user does not exist, and never
        matches, but takes equally long. Otherwise, the response time would reveal which users
        exist.

        Raises:
            errors.MemoryBudgetExhausted
        """
        return await self._run_in_thread(
            lambda: verify_password(password, hashed or self._dummy_hash), client
        )

    async def _run_in_thread(self, function: Callable[[], T], client: object) -> T:
        if self._threads is None:
            # Created with the first password, because most members never need it.
            self._threads = ThreadPool(os.cpu_count(), "kvorum-password")
        if not self._pending:
            self._on_busy_change(True)
        self._pending += 1
        try:
            async with self._limiter.acquire_slot(client):
                future = self._loop.run_in_executor(self._threads, function)
                try:
                    return await shield(future)
                finally:
                    # If a caller is canceled, its thread keeps running. The slot becomes free
                    # only when the thread has finished. Otherwise, a client could start more hashes
                    # than there are processors.
                    await asyncio.wait((future,))
        finally:
            self._pending -= 1
            if not self._pending:
                self._on_busy_change(False)

    def close(self) -> None:
        """Drop all passwords that are waiting. A hash in progress continues in its thread."""
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)
