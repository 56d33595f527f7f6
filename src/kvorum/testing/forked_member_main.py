"""Runs a member in a separate process, and executes the tests' commands there."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import socket
from collections.abc import Callable
from typing import Any, Final, NoReturn

from kvorum._common import errors, failpoint
from kvorum._common.log import get_logger
from kvorum._member.config import make_config
from kvorum._member.server.consensus.proposer import CallbackCaller
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member
from kvorum.testing.network_partition import PartitionableEventLoop

DISK_FAILPOINTS: Final = ("walBeforeSync", "beforeCommit")
"""The failpoints before each write to the log and to the database."""

MAX_READ_ATTEMPTS: Final = 8
"""Each read may take six seconds, so all of them are finished before the tests give up."""

lg = get_logger()


def run_member(settings: dict[str, Any], channel: socket.socket) -> None:
    """Run a member until the other end of ``channel`` is closed, and respond to the tests'
    requests."""
    with asyncio.Runner(loop_factory=PartitionableEventLoop) as runner:
        runner.run(_run_member_and_serve_commands(settings, channel))


async def _run_member_and_serve_commands(settings: dict[str, Any], channel: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, PartitionableEventLoop)
    channel.setblocking(False)

    async def send_response(request_id: int, value: object, error: str = "") -> None:
        await loop.sock_sendall(channel, json.dumps([request_id, value, error]).encode() + b"\n")

    try:
        member = Member(make_config(**settings))
        loop.set_ports(member.config)
        await member.start()
    # Report every error to the test.
    except Exception as error:
        await send_response(0, None, f"{type(error).__name__}: {error}")
        return
    member.server.failure.add_done_callback(_exit_on_failure)
    await send_response(0, None)
    handler = _ControlCommandHandler(member, loop)
    # The tests wait for each response, so this reads exactly one request.
    while line := await loop.sock_recv(channel, 1 << 16):
        request_id, command, *arguments = json.loads(line)
        try:
            await send_response(request_id, await getattr(handler, command)(*arguments))
        except Exception as error:
            if member.server.failure.done():  # the request has failed before the callback has run
                _exit_on_failure(member.server.failure)
            await send_response(request_id, None, f"{type(error).__name__}: {error}")


def _exit_on_failure(failure: asyncio.Future[BaseException]) -> NoReturn:
    """Stop the process immediately, as the server does, because nothing may be written after a
    failure."""
    try:
        lg.error("member died", error=failure.result())
    finally:
        os._exit(1)


class _ControlCommandHandler:
    """The requests that tests can make. They are named like the methods of
    `kvorum.testing.Member`."""

    def __init__(self, member: Member, loop: PartitionableEventLoop) -> None:
        self._server = member.server
        self._loop = loop

    async def isolate(self) -> None:
        self._loop.isolate()

    async def heal(self) -> None:
        await self._loop.heal()

    async def slow_disk(self, seconds: float) -> None:
        failpoint.disable_all()
        if seconds:
            for name in DISK_FAILPOINTS:
                failpoint.enable(name, f"sleep({round(seconds * 1000)})")

    async def fill_disk(self) -> None:
        """Make the next write fail because of a full disk. The log is always written before the
        database, and with this function."""
        os.pwrite = _raise_enospc

    async def compact(self) -> None:
        await self.catch_up()
        revision = self._server.state.store.rev
        request = pb.CompactionRequest(revision=revision)
        propose = self._server.consensus.proposer.propose
        error = await self._submit_and_wait(lambda caller: propose("compaction", request, caller))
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
        for _ in range(MAX_READ_ATTEMPTS):
            if error == errors.Timeout.message:
                error = await self._submit_and_wait(
                    lambda caller: read(_send_empty_reply, None, caller)
                )
        if error:
            raise RuntimeError(error)

    async def leader(self) -> str:
        """Return the name of the leader that has just confirmed a read."""
        await self.catch_up()
        return self._server.state.cluster.members[self._server.consensus.raft.leader].name

    async def _submit_and_wait(self, submit: Callable[[CallbackCaller], None]) -> str:
        """Send a request to the server. Return the error message, or an empty string if it
        succeeded."""
        done: asyncio.Future[str] = self._loop.create_future()
        submit(CallbackCaller(done.set_result))
        return await done


def _send_empty_reply(_request: object, caller: Any) -> None:
    caller.reply(b"")


def _raise_enospc(*_: object) -> NoReturn:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
