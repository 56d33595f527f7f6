"""Writes to members, and checks their content against what they have acknowledged."""

from __future__ import annotations

import os
import random
import threading
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from harness.polling import wait_for
from kvorum import Client, Error
from tests.e2e.power.disk import END, now
from tests.e2e.power.members import Member

Content = dict[str, tuple[int, int]]
"""The checksum and the revision of each key."""
Sizes = Sequence[int | None]
"""The sizes of values to choose from. None deletes a key."""

SMALL: Sizes = (20, 200, 900, None)
MEDIUM: Sizes = (20, 200, 3000, 9000, 40_000)
MIXED: Sizes = (*MEDIUM, 300_000, None)


@dataclass
class Write:
    checksum: int | None  # None for a deletion
    sent: int
    acknowledged: float = float("inf")
    revision: int = 0


class History:
    """All writes under ``k/``, with the moments at which they were sent and acknowledged. Each key
    has only one writer."""

    def __init__(self) -> None:
        self.writes: dict[str, list[Write]] = {}
        self._threads: list[threading.Thread] = []
        self._stop = threading.Event()

    def write(self, db: Client, key: str, size: int | None) -> None:
        """Put random bytes, or delete the key if ``size`` is None."""
        value = None if size is None else os.urandom(size)
        write = Write(None if value is None else zlib.crc32(value), now())
        self.writes.setdefault(f"k/{key}", []).append(write)
        if value is None:
            db.delete(f"k/{key}")
        else:
            write.revision = db.put(f"k/{key}", value)
        write.acknowledged = now()

    def write_some(self, member: Member, count: int, sizes: Sizes = SMALL) -> None:
        with member.connect() as db:
            for _ in range(count):
                self.write(db, f"some/{random.randrange(40)}", random.choice(sizes))

    def write_many(self, db: Client, keys: Iterable[object], size: int = 16) -> None:
        values = {f"k/many/{key}": os.urandom(size) for key in keys}
        writes = {key: Write(zlib.crc32(value), now()) for key, value in values.items()}
        for key, write in writes.items():
            self.writes.setdefault(key, []).append(write)
        db.put_many(values.items())
        for write in writes.values():
            write.acknowledged = now()

    def start_writers(self, members: Sequence[Member], sizes: Sizes, pause: float = 0) -> None:
        """Start a thread for each member, which makes up to 400 writes."""

        def run(member: Member, name: int) -> None:
            with member.connect(3) as db:
                for _ in range(400):
                    try:
                        self.write(db, f"{name}/{random.randrange(40)}", random.choice(sizes))
                    except Error:
                        self._stop.wait(0.2)
                    if self._stop.wait(pause):
                        return

        self._stop.clear()
        for name, member in enumerate(members):
            self._threads.append(threading.Thread(target=run, args=(member, name), daemon=True))
            self._threads[-1].start()

    def stop_writers(self) -> None:
        self._stop.set()
        while self._threads:
            self._threads.pop().join()

    def count_acknowledged(self, moment: int = END) -> int:
        writes = [write for writes in list(self.writes.values()) for write in writes]
        return sum(write.acknowledged <= moment for write in writes)

    def wait_for_writes(self, count: int) -> None:
        count += self.count_acknowledged()
        wait_for(lambda: self.count_acknowledged() >= count, "writes")

    def find_wrong_keys(self, content: Content, moment: int = END) -> list[str]:
        """Return the keys that have neither their last acknowledged value and revision, nor a value
        that was on its way."""
        wrong = [key for key in content if key not in self.writes]
        for key, writes in self.writes.items():
            checksum, revision = content.get(key, (None, 0))
            last = [Write(None, 0), *(w for w in writes if w.acknowledged <= moment)][-1]
            is_last = last.checksum == checksum and last.revision in (0, revision)
            pending = [w.checksum for w in writes if w.sent <= moment < w.acknowledged]
            if not is_last and checksum not in pending:
                wrong.append(key)
        return wrong

    def assert_complete(self, member: Member) -> None:
        assert member.serves(), member.describe()
        wrong = self.find_wrong_keys(read_content(member))
        assert not wrong, f"{len(wrong)} keys are lost or wrong"


def read_content(member: Member) -> Content:
    with member.connect() as db:
        return {kv.key: (zlib.crc32(kv.value), kv.mod_revision) for kv in db.range(prefix="k/")}
