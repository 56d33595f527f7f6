"""Decides which acquisition a release refers to.

An object has several if it is shared. For a lock, that means that all but the newest were lost, and
their holders have not released them yet. Threads do not identify holders, because pools reuse them.
"""

from __future__ import annotations

import asyncio
import dis
import sys
from collections.abc import Sequence
from functools import lru_cache
from types import CodeType

from kvorum.client.aio.resource_lifecycle import current_task_or_thread


class Caller:
    """The code that has called the method in which this object is created."""

    def __init__(self, *, is_block: bool, keep_frame: bool = False) -> None:
        """The frame of a ``with`` block exists until the release. Any other frame is recognized
        only with ``keep_frame``, which also keeps its variables alive."""
        method = sys._getframe(1)
        frame = method.f_back or method  # a thread may have started with the method itself
        self.is_block = is_block
        self.runner = current_task_or_thread()
        self._frame = frame if keep_frame else None
        self._invocation = id(frame), frame.f_code
        self._instruction = frame.f_lasti

    def is_with_statement(self) -> bool:
        """Whether a ``with`` statement has made the call, and not an exit stack or a pool."""
        return self.is_block and _is_with_statement(self._invocation[1], self._instruction)

    def continues(self, earlier: Caller) -> bool:
        """Whether this is the same invocation of a function. The loop of a worker thread does not
        count: it makes all calls from one instruction, on behalf of others."""
        return (
            self._invocation == earlier._invocation
            and self._instruction != earlier._instruction
            and (earlier._frame is not None or earlier.is_with_statement())
        )


@lru_cache  # the acquisitions of a shared object come from a few places
def _is_with_statement(code: CodeType, offset: int) -> bool:
    instructions = list(dis.get_instructions(code))
    call = [each for each in instructions if each.offset <= offset][-1]
    return any("WITH" in each.opname for each in instructions if each.positions == call.positions)


def find_owner(owners: Sequence[Caller], caller: Caller, *, is_lock: bool) -> int:
    """Return the index of the acquisition that the caller releases. ``owners`` are in the order of
    their acquisitions. If in doubt, this picks the oldest, so that a late release never frees a
    newer lock."""
    if len(owners) == 1:
        return 0
    # A `with` statement always releases its own acquisition, so nobody else means that one.
    is_with, indexes = caller.is_with_statement(), range(len(owners))
    candidates = [i for i in indexes if owners[i].is_with_statement() == is_with] or indexes
    matches = [i for i in candidates if caller.continues(owners[i])]
    # An exit stack enters and leaves a block from different functions.
    is_block_of_task = caller.is_block and isinstance(caller.runner, asyncio.Task)
    if not matches and (is_block_of_task or not is_lock):
        matches = [i for i in candidates if caller.runner is owners[i].runner]
    if matches and caller.is_block:
        return matches[-1]  # blocks are nested
    return (matches or candidates)[0]
