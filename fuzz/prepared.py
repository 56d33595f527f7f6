"""Files that take long to make: made once by real members, and copied for each world."""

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
from tests.harness.member import OURS, QUICK, Member
from tests.harness.rpc import Client

TOGETHER: Final = 120
"""Puts in a transaction. It may have 128."""
SPARE: Final = 4096
"""Zeros that are left at the end of a log. A member makes room for far more."""


def once(make: Callable[[Path], None]) -> Callable[[], Path]:
    """Turn a function that fills a folder into one that returns the same folder each time."""

    @cache
    @wraps(make)
    def made() -> Path:
        folder = Path(tempfile.mkdtemp(prefix="fuzz-"))
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
        make(folder)
        return folder

    return made


@contextmanager
def member_in(folder: Path, *flags: str) -> Iterator[Client]:
    """Run a member on ``folder / "data"``, and stop it as an operator would."""
    member = Member(OURS, folder, flags=[*QUICK, "--unsafe-no-fsync", "--bcrypt-cost=4", *flags])
    try:
        member.start()
        with Client(member.endpoint) as client:
            yield client.wait_connected()
        member.stop()
    finally:
        if member.running:
            member.kill()
    for file in member.wal_files():
        used = len(file.read_bytes().rstrip(b"\0"))
        os.truncate(file, used + SPARE if used else 0)


def puts(prefix: bytes, count: int, together: int, value: bytes = b"v" * 20) -> Iterable[bytes]:
    """Yield transactions that write ``count`` keys, so many ``together``."""
    for first in range(0, count, together):
        numbers = range(first, min(first + together, count))
        made = (pb.PutRequest(key=prefix + b"%06d" % number, value=value) for number in numbers)
        operations = [pb.RequestOp(request_put=put) for put in made]
        yield pb.TxnRequest(success=operations).SerializeToString()
