"""Hashes and compares passwords with bcrypt, in separate threads.

One hash takes as much time as thousands of other requests, which is the purpose of bcrypt. So the
number of threads and of waiting passwords is limited, and clients take turns. While passwords are
being hashed, the log's writer does not use the kernel for its syncs (`LogWriter.crowd`).

The threads have normal priority. With a lower one, the system might suspend a thread while it holds
the interpreter's lock, and the event loop would have to wait for that lock.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Final, TypeVar

from kvorum.common.errors import Code, EtcdError
from kvorum.common.threads import ThreadPool
from kvorum.member.server.places import Places

MAX_SIZE: Final = 72
"""Maximum size of a password in bytes. bcrypt ignores any further bytes."""
MAX_WAITING: Final = 1_000
"""Number of passwords that may wait for a thread. At the usual cost, this is about a minute of
work."""

T = TypeVar("T")


class PasswordTooLong(
    EtcdError, code=Code.UNKNOWN, message="bcrypt: password length exceeds 72 bytes"
):
    """Raised when a new password has more than `MAX_SIZE` bytes. It is refused because any password
    that starts with the same bytes would also be accepted."""


def hash_password(password: str, cost: int) -> bytes:
    """Return the bcrypt hash of a password. ``cost`` is the binary logarithm of the number of
    rounds. Raises PasswordTooLong."""
    # Imported with the first password, because most members have none.
    import bcrypt

    clear = password.encode()
    if len(clear) > MAX_SIZE:
        raise PasswordTooLong
    return bcrypt.hashpw(clear, bcrypt.gensalt(cost, prefix=b"2a"))


def is_password(password: str, hashed: bytes) -> bool:
    """Whether ``hashed`` is the hash of this password. Return false if ``hashed`` is not a valid
    hash."""
    import bcrypt

    try:
        # The library raises an error for longer ones.
        return bcrypt.checkpw(password.encode()[:MAX_SIZE], hashed)
    except ValueError:
        return False


class Passwords:
    """The threads that hash passwords. ``cost`` is ``--bcrypt-cost``; each increment doubles the
    time. ``crowd`` is called with true when hashing starts, and with false when no more passwords
    are waiting. The methods need a ``client``, because clients take turns."""

    def __init__(
        self, cost: int, loop: asyncio.AbstractEventLoop, *, crowd: Callable[[bool], None]
    ) -> None:
        self.cost = cost
        self._loop = loop
        self._crowd = crowd
        self._wanted = 0
        self._places = Places(os.cpu_count() or 1, MAX_WAITING)
        self._threads: ThreadPool | None = None
        self._nobody = b"$2a$%02d$" % self.cost + b"." * 53
        """A hash that no password has, to compare with if the user does not exist."""

    async def hash(self, password: str, client: object) -> bytes:
        """Hash a password. Raises PasswordTooLong or errors.RequestTooManyRequests."""
        return await self._run(lambda: hash_password(password, self.cost), client)

    async def matches(self, password: str, hashed: bytes | None, client: object) -> bool:
        """Whether a password has this hash. None means that the user does not exist, and never
        matches, but takes equally long. Otherwise, the response time would reveal which users
        exist.

        Raises:
            errors.RequestTooManyRequests
        """
        return await self._run(lambda: is_password(password, hashed or self._nobody), client)

    async def _run(self, work: Callable[[], T], client: object) -> T:
        if self._threads is None:
            # Created with the first password, because most members never need it.
            self._threads = ThreadPool(os.cpu_count(), "kvorum-password")
        if not self._wanted:
            self._crowd(True)
        self._wanted += 1
        try:
            async with self._places.one_for(client):
                done = self._loop.run_in_executor(self._threads, work)
                try:
                    return await asyncio.shield(done)
                finally:
                    # If a caller is cancelled, its thread keeps running. The place becomes free
                    # only when the thread has finished. Otherwise, a client could start more hashes
                    # than there are processors.
                    await asyncio.wait((done,))
        finally:
            self._wanted -= 1
            if not self._wanted:
                self._crowd(False)

    def close(self) -> None:
        """Drop all passwords that are waiting. A hash in progress continues in its thread."""
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)
