"""Runs a member in a separate process, and carries out the tests' requests there."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import socket
from collections.abc import Callable
from typing import Any, Final, NoReturn

from kvorum.common import errors, failpoint
from kvorum.common.config import make_config
from kvorum.common.log import get_logger
from kvorum.common.pb import etcdserverpb as pb
from kvorum.embed import Member
from kvorum.member.server.consensus.proposer import Told
from kvorum.testing.partition import PartitionedLoop

DISK_POINTS: Final = ("walBeforeSync", "beforeCommit")
"""The failpoints before each write to the log and to the database."""

ATTEMPTS: Final = 8
"""Each read may take six seconds, so all of them are finished before the tests give up."""

lg = get_logger()


def live(settings: dict[str, Any], channel: socket.socket) -> None:
    """Run a member until the other end of ``channel`` is closed, and respond to the tests'
    requests."""
    with asyncio.Runner(loop_factory=PartitionedLoop) as runner:
        runner.run(_live(settings, channel))


async def _live(settings: dict[str, Any], channel: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, PartitionedLoop)
    channel.setblocking(False)

    async def answer(number: int, value: object, error: str = "") -> None:
        await loop.sock_sendall(channel, json.dumps([number, value, error]).encode() + b"\n")

    try:
        member = Member(make_config(**settings))
        loop.know(member.config)
        await member.start()
    # Report every error to the test.
    except Exception as error:
        await answer(0, None, f"{type(error).__name__}: {error}")
        return
    member.server.failure.add_done_callback(_die)
    await answer(0, None)
    hands = _Hands(member, loop)
    # The tests wait for each response, so this reads exactly one request.
    while question := await loop.sock_recv(channel, 1 << 16):
        number, what, *arguments = json.loads(question)
        try:
            await answer(number, await getattr(hands, what)(*arguments))
        except Exception as error:
            if member.server.failure.done():  # the request has failed before the callback has run
                _die(member.server.failure)
            await answer(number, None, f"{type(error).__name__}: {error}")


def _die(failure: asyncio.Future[BaseException]) -> NoReturn:
    """Stop the process immediately, as the server does, because nothing may be written after a
    failure."""
    try:
        lg.error("member died", error=failure.result())
    finally:
        os._exit(1)


class _Hands:
    """The requests that tests can make. They are named like the methods of
    `kvorum.testing.Member`."""

    def __init__(self, member: Member, loop: PartitionedLoop) -> None:
        self._server = member.server
        self._loop = loop

    async def isolate(self) -> None:
        self._loop.cut()

    async def heal(self) -> None:
        await self._loop.mend()

    async def slow_disk(self, seconds: float) -> None:
        failpoint.disable_all()
        if seconds:
            for name in DISK_POINTS:
                failpoint.enable(name, f"sleep({round(seconds * 1000)})")

    async def fill_disk(self) -> None:
        """Make the next write fail because of a full disk. The log is always written before the
        database, and with this function."""
        os.pwrite = _no_space

    async def compact(self) -> None:
        await self.catch_up()
        revision = self._server.state.store.rev
        request = pb.CompactionRequest(revision=revision)
        propose = self._server.consensus.proposer.propose
        error = await self._told(lambda told: propose("compaction", request, told))
        # If nothing was written since the last compaction, this one is refused. The history is
        # already what the test wants.
        if error not in ("", errors.Compacted.message):
            raise RuntimeError(error)

    async def catch_up(self) -> None:
        """Wait for a linearizable read, which includes everything written before it. On an
        overloaded machine, an election may take longer than a read waits, so this tries several
        times."""
        read = self._server.consensus.reads.read
        error = errors.Timeout.message
        for _ in range(ATTEMPTS):
            if error == errors.Timeout.message:
                error = await self._told(lambda told: read(_reply, None, told))
        if error:
            raise RuntimeError(error)

    async def leader(self) -> str:
        """Return the name of the leader that has just confirmed a read."""
        await self.catch_up()
        return self._server.state.cluster.members[self._server.consensus.raft.leader].name

    async def _told(self, ask: Callable[[Told], None]) -> str:
        """Send a request to the server. Return the error message, or an empty text if it
        succeeded."""
        done: asyncio.Future[str] = self._loop.create_future()
        ask(Told(done.set_result))
        return await done


def _reply(_request: object, caller: Any) -> None:
    caller.reply(b"")


def _no_space(*_: object) -> NoReturn:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
