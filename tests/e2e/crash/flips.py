"""Flips bits in all files of a member while clients write and read, and starts it again whenever it
has ended, as a supervisor does."""

from __future__ import annotations

import os
import random
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from tests.harness.member import Member, MemberExited
from tests.harness.rpc import HASH_KV, MOVE_LEADER, PUT, RANGE, STATUS, Client, RpcFailed
from tests.harness.wait import wait_for

KEYS = 200
USED = 4 << 20
"""Bytes at the start of a file that are flipped: most of a log's segment is unused."""
STARTS = 8
"""A start may find another damaged file each time."""


class Load(threading.Thread):
    """Writes different values, and remembers what may be read."""

    def __init__(self, members: Sequence[Member], chance: random.Random) -> None:
        super().__init__(daemon=True)
        self.written: dict[bytes, list[bytes]] = defaultdict(list)
        self.acknowledged: dict[bytes, int] = {}
        """For each key, the place of its last acknowledged value in ``written``."""
        self.wrong: list[str] = []
        self.reads = 0
        self._members = members
        self._chance = chance
        self._stopping = threading.Event()

    def run(self) -> None:
        clients = [Client(member.endpoint) for member in self._members]
        number = 0
        while not self._stopping.is_set():
            number += 1
            key = b"k%03d" % self._chance.randrange(KEYS)
            value = b"%d-" % number * 30
            self.written[key].append(value)
            place = len(self.written[key]) - 1
            try:
                self._chance.choice(clients).call(PUT, key=key, value=value, timeout=5)
                self.acknowledged[key] = place
            except RpcFailed:
                pass  # it may have been written nevertheless
            self._read(self._chance.choice(clients))
        for client in clients:
            client.close()

    def _read(self, client: Client) -> None:
        key = b"k%03d" % self._chance.randrange(KEYS)
        try:
            found = client.call(RANGE, key=key, serializable=True, timeout=5).kvs
        except RpcFailed:
            return
        self.reads += 1
        if found and found[0].value not in self.written[key]:
            self.wrong.append(f"{key!r}: {found[0].value[:40]!r} was never written")

    def end(self) -> None:
        self._stopping.set()
        self.join()

    def check(self, member: Member) -> None:
        """What was acknowledged must still be there, or something later."""
        with Client(member.endpoint) as client:
            for key, place in self.acknowledged.items():
                [found] = client.call(RANGE, key=key).kvs
                assert found.value in self.written[key][place:], f"{key!r} was lost"


def flip(member: Member, count: int, chance: random.Random, only: str = "*") -> None:
    def list_files() -> list[Path] | None:
        try:
            paths = (member.data_dir / "member").rglob(only)
            return [path for path in paths if path.is_file() and path.stat().st_size] or None
        except FileNotFoundError:
            return None  # the member is replacing a file

    files = wait_for(list_files, f"files of {member.name}")
    for _ in range(count):
        path = chance.choice(files)
        _flip(path, chance)


def _flip(path: Path, chance: random.Random) -> None:
    try:
        with path.open("r+b") as file:
            size = file.seek(0, os.SEEK_END)
            if not size:
                return  # the member has just created it again
            at = chance.randrange(min(USED, size))
            file.seek(at)
            byte = file.read(1)
            file.seek(at)
            file.write(bytes([byte[0] ^ 1 << chance.randrange(8)]))
    except FileNotFoundError:
        pass  # the member has just replaced it


def supervise(member: Member) -> None:
    """Start a member until it runs."""
    for attempt in range(STARTS):
        if member.running:
            return
        try:
            member.start()
        except MemberExited:
            if attempt == STARTS - 1:
                raise


def agree(members: Sequence[Member], timeout: float = 60.0) -> None:
    """Wait until all members have the same hash at the same revision."""

    def same() -> bool:
        found = set()
        for member in members:
            supervise(member)
            try:
                with Client(member.endpoint) as client:
                    client.call(RANGE, key=b"k", timeout=10)  # linearizable, so that all is applied
                    answer = client.call(HASH_KV, timeout=30)
                    found.add((answer.header.revision, answer.hash))
            except RpcFailed:
                return False
        return len(found) == 1

    wait_for(same, "the same hash everywhere", timeout=timeout)


def _checked(load: Load, member: Member) -> bool:
    """Return false if a restart interrupts the check: a scrub or a read may still find damage."""
    supervise(member)
    try:
        load.check(member)
    except RpcFailed as error:
        if error.reply.code != "UNAVAILABLE":
            raise
        return False
    return True


def lead(members: Sequence[Member], member: Member) -> Member:
    """Make a member the leader, if it can be."""
    found: dict[str, Any] = {}
    for one in members:
        with suppress(RpcFailed), Client(one.endpoint) as client:
            found[one.name] = client.call(STATUS, timeout=5)
    for one in members:
        status = found.get(one.name)
        if status is not None and status.leader == status.header.member_id and member.name in found:
            target = found[member.name].header.member_id
            with suppress(RpcFailed), Client(one.endpoint) as client:
                client.call(MOVE_LEADER, targetID=target, timeout=5)
    return member


def run(
    members: Sequence[Member],
    choose: Callable[[int], Member],
    *,
    rounds: int,
    flips: int,
    seed: int,
    only: str = "*",
) -> Load:
    """Flip bits in each round, in the files ``only`` of the member that ``choose`` returns."""
    chance = random.Random(seed)
    load = Load(members, random.Random(seed + 1))
    load.start()
    for number in range(rounds):
        member = choose(number)
        if chance.random() < 0.5:
            member.kill()
        flip(member, flips, chance, only)
        time.sleep(0.3)  # clients read from the damaged files
        supervise(member)
        assert not load.wrong, load.wrong[:3]
    load.end()
    agree(members)
    for member in members:
        wait_for(partial(_checked, load, member), f"response from {member.name}")
    assert not load.wrong, load.wrong[:3]
    return load
