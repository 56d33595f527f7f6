"""Runs several members in one application, for tests."""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Self, Unpack

from kvorum._hosting.assembly.member import Member, add_failure_note
from kvorum._member.config import make_config
from kvorum._member.server.errors import MemberRemovedError

if TYPE_CHECKING:
    from kvorum._member.config.typed_kwargs import Settings


class Cluster:
    """A cluster of members on free ports of 127.0.0.1, named m1, m2 and so on. Their data is in a
    temporary directory, which is deleted when the cluster stops. You can stop and start each member
    in ``members`` separately.

    Settings apply to all members. Raises the same exceptions as `config`, and TypeError for
    settings that must be different for each member, such as ``name``.
    """

    def __init__(self, size: int = 3, **settings: Unpack[Settings]) -> None:
        reserved = settings.keys() & {"name", "data_dir", "wal_dir", "initial_cluster"}
        if reserved:
            raise TypeError(f"the cluster sets {', '.join(sorted(reserved))} for each member")
        settings.setdefault("listen_client_urls", "http://127.0.0.1:0")
        settings.setdefault("listen_peer_urls", "http://127.0.0.1:0")
        self._owner_pid: int | None = None
        self._delete_directory: Callable[[], object] = lambda: None
        self.members: list[Member] = []
        """All members, in the order of their names."""
        for number in range(size):
            settings["name"] = f"m{number + 1}"
            self.members.append(Member(make_config(**settings)))

    @property
    def client_urls(self) -> list[str]:
        """The URL at which clients can reach each member. Valid after `start`."""
        return [member.client_url for member in self.members]

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        """Stop the cluster, and raise the failure of a member, like `Member` does. Removing a
        member from the cluster does not count."""
        await self.stop()
        for failure in (member.failure for member in self.members):
            if failure is not None and not isinstance(failure, MemberRemovedError):
                if error is None:
                    raise failure
                add_failure_note(error, failure)

    async def start(self) -> None:
        """Start all members. If one fails, stop them all and raise the exceptions of
        `Member.start`."""
        try:
            self._configure_members()
            async with asyncio.TaskGroup() as group:
                for member in self.members:
                    group.create_task(member.start())
        except BaseException as error:
            await self.stop()
            # The errors in a group usually have the same cause, and callers expect the exceptions
            # of `Member.start`.
            if isinstance(error, BaseExceptionGroup):
                raise error.exceptions[0] from None
            raise

    def _configure_members(self) -> None:
        """Bind the ports of all members, because each member must know those of the others before
        it starts."""
        from tempfile import mkdtemp  # not needed by the `kvorum` command

        self._owner_pid = os.getpid()
        parent = mkdtemp(prefix="kvorum-")
        self._delete_directory = weakref.finalize(
            self, _delete_cluster_data, parent, self._owner_pid
        )
        for member in self.members:
            member.bind()
        initial_cluster = ",".join(member.config.initial_cluster for member in self.members)
        for member in self.members:
            directory = str(Path(parent, member.config.name))
            member.config = replace(
                member.config, initial_cluster=initial_cluster, data_dir=directory
            )

    async def stop(self) -> None:
        """Stop all members and delete their data. Then raise the exceptions of `Member.stop`, if
        there were any. In a forked child, this does nothing."""
        if self._owner_pid not in (None, os.getpid()):
            return
        try:
            results = await asyncio.gather(
                *(member.stop() for member in self.members), return_exceptions=True
            )
        except asyncio.CancelledError:
            # A task that is cancelled before its first step has not stopped its member.
            for member in self.members:
                with suppress(asyncio.CancelledError):
                    await member.stop()
            raise
        finally:
            self._delete_directory()
        for result in results:
            if result is not None:
                raise result


def _delete_cluster_data(directory: str, owner_pid: int) -> None:
    """Delete the data of a cluster, unless this is a forked child: its parent still uses it."""
    from shutil import rmtree  # not needed by the `kvorum` command

    if os.getpid() == owner_pid:
        rmtree(directory, ignore_errors=True)
