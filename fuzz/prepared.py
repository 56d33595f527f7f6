"""Builds expensive data directories once, using real members, so that fixtures can copy them."""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache, wraps
from pathlib import Path
from typing import Final

from kvorum.common.pb import etcdserverpb as pb
from tests.harness.member import FAST_ELECTION_FLAGS, KVORUM_BINARY, MemberProcess
from tests.harness.rpc import GrpcClient

PUTS_PER_TXN: Final = 120
"""Just below the limit of 128 operations per transaction."""
WAL_PADDING_BYTES: Final = 4096
"""Zero bytes to keep at the end of a WAL file when trimming its preallocated space."""


def cache_directory(populate: Callable[[Path], None]) -> Callable[[], Path]:
    """Wrap a function that populates a directory so that it runs once and returns that
    directory."""

    @cache
    @wraps(populate)
    def get_directory() -> Path:
        directory = Path(tempfile.mkdtemp(prefix="fuzz-"))
        atexit.register(shutil.rmtree, directory, ignore_errors=True)
        populate(directory)
        return directory

    return get_directory


@contextmanager
def run_member(directory: Path, *flags: str) -> Iterator[GrpcClient]:
    """Run a member on ``directory / "data"``, then shut it down gracefully."""
    member = MemberProcess(
        KVORUM_BINARY,
        directory,
        flags=[*FAST_ELECTION_FLAGS, "--unsafe-no-fsync", "--bcrypt-cost=4", *flags],
    )
    try:
        member.start()
        with GrpcClient(member.endpoint) as client:
            yield client.wait_connected()
        member.stop()
    finally:
        if member.running:
            member.kill()
    for file in member.wal_files():
        used = len(file.read_bytes().rstrip(b"\0"))
        os.truncate(file, used + WAL_PADDING_BYTES if used else 0)


def build_put_txns(
    prefix: bytes, count: int, batch_size: int, value: bytes = b"v" * 20
) -> Iterable[bytes]:
    """Yield transactions that write `count` keys, `batch_size` at a time."""
    for first in range(0, count, batch_size):
        numbers = range(first, min(first + batch_size, count))
        requests = (pb.PutRequest(key=prefix + b"%06d" % number, value=value) for number in numbers)
        operations = [pb.RequestOp(request_put=put) for put in requests]
        yield pb.TxnRequest(success=operations).SerializeToString()
