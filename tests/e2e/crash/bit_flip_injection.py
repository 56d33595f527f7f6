"""Flips bits in a member's files while the cluster is under load. Whenever the member exits, it is
restarted, as it would be by a process supervisor, or replaced if its log is damaged."""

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

from harness.grpc_client import (
    HASH_KV,
    MOVE_LEADER,
    PUT,
    RANGE,
    STATUS,
    GrpcClient,
    RpcFailedError,
)
from harness.member_process import MemberExitedError, MemberProcess
from harness.operator_advice import replace_as_advised, wait_for_lost_log
from harness.polling import HANG_SECONDS, wait_for
from kvorum._common.exit_codes import EXIT_LOG_LOST

KEY_COUNT = 200
FLIP_RANGE_BYTES = 4 << 20
"""Bits are only flipped near the start of a file, because most of a WAL segment is unused."""
MAX_START_ATTEMPTS = 8
"""Starting a member can take several attempts, because each attempt may run into a different
corrupt file."""


class WorkloadThread(threading.Thread):
    """Writes unique values, and checks that reads only return values that were written."""

    def __init__(self, members: Sequence[MemberProcess], rng: random.Random) -> None:
        super().__init__(daemon=True)
        self.written: dict[bytes, list[bytes]] = defaultdict(list)
        self.acknowledged: dict[bytes, int] = {}
        """Maps each key to the position of its last acknowledged value in ``written[key]``."""
        self.violations: list[str] = []
        self.read_count = 0
        self._members = members
        self._rng = rng
        self._stopping = threading.Event()

    def run(self) -> None:
        clients = [GrpcClient(member.endpoint) for member in self._members]
        number = 0
        while not self._stopping.is_set():
            number += 1
            key = b"k%03d" % self._rng.randrange(KEY_COUNT)
            value = b"%d-" % number * 30
            self.written[key].append(value)
            index = len(self.written[key]) - 1
            try:
                self._rng.choice(clients).call(PUT, key=key, value=value, timeout=5)
                self.acknowledged[key] = index
            except RpcFailedError:
                pass  # the write may still have been applied
            self._read_and_verify(self._rng.choice(clients))
        for client in clients:
            client.close()

    def _read_and_verify(self, client: GrpcClient) -> None:
        key = b"k%03d" % self._rng.randrange(KEY_COUNT)
        try:
            kvs = client.call(RANGE, key=key, serializable=True, timeout=5).kvs
        except RpcFailedError:
            return
        self.read_count += 1
        if kvs and kvs[0].value not in self.written[key]:
            self.violations.append(f"{key!r}: {kvs[0].value[:40]!r} was never written")

    def stop(self) -> None:
        self._stopping.set()
        self.join()

    def assert_no_lost_writes(self, member: MemberProcess) -> None:
        """Assert that each key has its last acknowledged value or a later one."""
        with GrpcClient(member.endpoint) as client:
            for key, index in self.acknowledged.items():
                [kv] = client.call(RANGE, key=key).kvs
                assert kv.value in self.written[key][index:], f"{key!r} was lost"


def flip_random_bits(
    member: MemberProcess, count: int, rng: random.Random, file_glob: str = "*"
) -> None:
    def list_files() -> list[Path] | None:
        try:
            paths = (member.data_dir / "member").rglob(file_glob)
            return [path for path in paths if path.is_file() and path.stat().st_size] or None
        except FileNotFoundError:
            return None  # the member is replacing a file

    files = wait_for(list_files, f"files of {member.name}")
    for _ in range(count):
        path = rng.choice(files)
        _flip_bit_in_file(path, rng)


def _flip_bit_in_file(path: Path, rng: random.Random) -> None:
    try:
        with path.open("r+b") as file:
            size = file.seek(0, os.SEEK_END)
            if not size:
                return  # the member has just recreated the file
            offset = rng.randrange(min(FLIP_RANGE_BYTES, size))
            file.seek(offset)
            byte = file.read(1)
            file.seek(offset)
            file.write(bytes([byte[0] ^ 1 << rng.randrange(8)]))
    except FileNotFoundError:
        pass  # the member has just replaced the file


def restart_until_running(member: MemberProcess) -> None:
    """Start the member unless it is already running. Try again if it exits during startup."""
    for attempt in range(MAX_START_ATTEMPTS):
        if member.running:
            return
        try:
            member.start()
        except MemberExitedError:
            if attempt == MAX_START_ATTEMPTS - 1:
                raise
            if member.wait_exit() == EXIT_LOG_LOST:
                replace_as_advised(member, wait_for_lost_log(member))


def wait_for_equal_hashes(members: Sequence[MemberProcess], timeout: float = 60.0) -> None:
    """Wait until all members have the same hash at the same revision."""

    def are_hashes_equal() -> bool:
        hashes = set()
        for member in members:
            restart_until_running(member)
            try:
                with GrpcClient(member.endpoint) as client:
                    client.call(
                        RANGE, key=b"k", timeout=HANG_SECONDS
                    )  # waits for all writes to be applied
                    response = client.call(HASH_KV, timeout=30)
                    hashes.add((response.header.revision, response.hash))
            except RpcFailedError:
                return False
        return len(hashes) == 1

    wait_for(are_hashes_equal, "the same hash everywhere", timeout=timeout)


def _try_check_writes(workload: WorkloadThread, member: MemberProcess) -> bool:
    """Assert that no writes were lost. Return False if the check could not finish because the
    member found more corruption and restarted."""
    restart_until_running(member)
    try:
        workload.assert_no_lost_writes(member)
    except RpcFailedError as error:
        if error.reply.code != "UNAVAILABLE":
            raise
        return False
    return True


def try_transfer_leadership(
    members: Sequence[MemberProcess], member: MemberProcess
) -> MemberProcess:
    """Try to transfer leadership to ``member``. Return ``member`` whether or not the transfer
    succeeds."""
    statuses: dict[str, Any] = {}
    for peer in members:
        with suppress(RpcFailedError), GrpcClient(peer.endpoint) as client:
            statuses[peer.name] = client.call(STATUS, timeout=5)
    for peer in members:
        status = statuses.get(peer.name)
        if (
            status is not None
            and status.leader == status.header.member_id
            and member.name in statuses
        ):
            target = statuses[member.name].header.member_id
            with suppress(RpcFailedError), GrpcClient(peer.endpoint) as client:
                client.call(MOVE_LEADER, targetID=target, timeout=5)
    return member


def run_bit_flip_rounds(
    members: Sequence[MemberProcess],
    choose_victim: Callable[[int], MemberProcess],
    *,
    rounds: int,
    flips_per_round: int,
    seed: int,
    file_glob: str = "*",
) -> WorkloadThread:
    """In each round, call ``choose_victim`` to pick a member, and flip bits in that member's files.
    Only files that match ``file_glob`` are affected."""
    rng = random.Random(seed)
    workload = WorkloadThread(members, random.Random(seed + 1))
    workload.start()
    for number in range(rounds):
        member = choose_victim(number)
        if rng.random() < 0.5:
            member.kill()
        flip_random_bits(member, flips_per_round, rng, file_glob)
        time.sleep(0.3)  # let clients read from the corrupt files
        restart_until_running(member)
        assert not workload.violations, workload.violations[:3]
    workload.stop()
    wait_for_equal_hashes(members)
    for member in members:
        wait_for(partial(_try_check_writes, workload, member), f"response from {member.name}")
    assert not workload.violations, workload.violations[:3]
    return workload
