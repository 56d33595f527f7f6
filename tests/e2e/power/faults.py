"""Disks that are full, fail requests, or cannot read a page."""

from __future__ import annotations

import os
import random
import subprocess
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from pathlib import Path

from kvorum import Error
from kvorum._common.exit_codes import EXIT_FAILED, EXIT_LOG_LOST
from tests.e2e.power.cuts import Run
from tests.e2e.power.disk import Disk, mount
from tests.e2e.power.drive import BLOCK
from tests.e2e.power.history import History
from tests.e2e.power.members import Member, start_all

DATABASE, INDEX, LOG = "snap/kvorum.mdb", "snap/index.mdb", "wal/*.wal"
LMDB_MAGIC = b"\xde\xc0\xef\xbe"
_MS_REMOUNT = 32


def _find_file(member: Member, pattern: str) -> Path:
    return max(member.directory.glob(f"member/{pattern}"))


def _fill_store(member: Member, history: History, keys: int) -> None:
    with member.connect() as db:
        history.write_many(db, range(keys), 300)
        history.write(db, "large", 100_000)
        member.run_ctl("compact", "--physical", db.revision())  # this writes the index


def _drop_cache(member: Member) -> None:
    """Make the next reads reach the drive, except for pages that are mapped."""
    for path in filter(Path.is_file, member.directory.rglob("*")):
        with suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _use_all_inodes(disk: Disk) -> None:
    (disk.path / "filler").mkdir()
    with suppress(OSError):
        for number in range(1000):
            (disk.path / "filler" / str(number)).touch()


def _list_faults(member: Member) -> dict[str, Callable[[], None]]:
    disk, pick = member.disk, random.randrange

    def fail(pattern: str, first: int, end: int, **options: int) -> Callable[[], None]:
        return lambda: disk.set_faults(
            at=disk.locate(_find_file(member, pattern), first * BLOCK, end * BLOCK), **options
        )

    return {
        "full": disk.fill,
        "nearly full": lambda: disk.fill(pick(1, 300) * BLOCK),
        "no inodes": lambda: _use_all_inodes(disk),
        "read-only": lambda: mount("none", disk.path, "", _MS_REMOUNT, "abort"),
        "all writes": lambda: disk.set_faults(write=-1),
        "one write": lambda: disk.set_faults(write=1, after=pick(150)),
        "one flush": lambda: disk.set_faults(flush=1, after=pick(80)),
        "log write": fail(LOG, 0, 20_000, write=1, after=pick(10)),
        "database write": fail(DATABASE, 2, 20_000, write=1, after=pick(4)),
        "database meta write": fail(DATABASE, 0, 2, write=1, after=pick(3)),
        "index write": fail(INDEX, 2, 20_000, write=1),
        "index meta write": fail(INDEX, 0, 2, write=1),
        "all reads": lambda: disk.set_faults(read=-1),
        "log read": fail(LOG, 100, 101, read=-1),
        "database read": fail(DATABASE, 30, 60, read=-1),
        "index read": fail(INDEX, 5, 15, read=-1),
    }


def _work(member: Member, history: History) -> None:
    """Use the member until something fails."""
    with suppress(Error), member.connect(8) as db:
        sum(1 for _ in db.range(prefix="k/"))
        for command in ("compact", "defrag"):
            for _ in range(25):
                size = random.choice((50, 900, 20_000, None))
                history.write(db, f"many/{random.randrange(2000)}", size)
            options = ["--physical", db.revision()] if command == "compact" else []
            member.run_ctl("--command-timeout=15s", command, *options)


def _end_fault(member: Member) -> None:
    """Make the disk work again. Unless the file system has shut down, the page cache keeps data
    that has never reached the drive."""
    disk = member.disk
    disk.set_faults()
    subprocess.run(["rm", "-rf", disk.path / "filler"], capture_output=True)
    try:
        with open(disk.path / "probe", "wb") as file:
            os.fsync(file.fileno())
    except OSError:
        disk.boot(disk.unplug(), loss="nothing")


def disk_faults(run: Run) -> None:
    """A single member loses nothing by a fault, and starts by itself once the disk works again."""
    disk = Disk("ext4", 600, "errors=remount-ro", ["-N256"])
    start_all(member := Member(disk, "--snapshot-count=30"))
    _fill_store(member, run.history, random.choice((2000, 12_000)))  # a start checks less of many
    member.stop()
    disk.sync()
    files, faults = disk.unplug(), _list_faults(member)
    cases = [(name, is_running) for name in faults for is_running in (True, False)]
    for name, is_running in random.sample(cases, min(len(cases), run.max_starts or len(cases))):
        history = History()
        history.writes = deepcopy(run.history.writes)
        disk.boot(files)
        if is_running:
            start_all(member)
            _drop_cache(member)
        faults[name]()
        if is_running or member.start().serves():
            _work(member, history)
        when = "while running" if is_running else "at the start"
        print(f"  {name} {when}: {disk.failed_requests} failed requests, {member.describe()}")
        _end_fault(member)
        if not member.serves():
            member.start()
        history.assert_complete(member)
        history.write_some(member, 3, (5000,))
        disk.boot(disk.unplug())
        history.assert_complete(member.start())
        disk.unplug()
        run.starts += 1


def full_disk(run: Run) -> None:
    """A first start that runs out of space at any point says so, and can be repeated."""
    member = run.create_member()
    member.disk.sync()
    empty = member.disk.unplug()
    spaces = [*range(0, 40, 2), *range(15_640, 15_680, 8)]  # the log has 15,625 blocks
    for blocks in random.sample(spaces, min(len(spaces), run.max_starts or len(spaces))):
        member.disk.boot(empty)
        member.disk.fill(blocks * BLOCK)
        if not member.start().serves():
            assert member.process.poll() == EXIT_FAILED, member.describe()
            assert "Traceback" not in member.log_path.read_text(), member.log_path.read_text()
            assert "is full" in member.describe() or "no space" in member.describe().lower()
        _end_fault(member)
        if not member.serves():
            start_all(member)
        member.disk.unplug()
        run.starts += 1


def unreadable_pages(run: Run) -> None:
    """A member with a bad sector is repaired like one with wrong bytes."""
    run.file_system = "ext4"  # see `Disk.locate`
    start_all(*(members := run.create_cluster("--snapshot-count=5", "--election-timeout=3000")))
    member, disk = members[2], members[2].disk

    def damage(pattern: str, content: bytes, distance: int) -> Path:
        member.stop()
        path = _find_file(member, pattern)
        data, pages, offset = path.read_bytes(), [], -1
        # Outdated copies of a page are in the file, too.
        while (offset := data.find(content, offset + 1)) >= 0:
            pages.append((offset + distance) // BLOCK * BLOCK)
        assert pages, (pattern, content)
        disk.sync()
        disk.boot(disk.unplug())  # so that nothing is cached
        at = [extent for page in pages for extent in disk.locate(path, page, page + BLOCK)]
        disk.set_faults(read=-1, at=at)
        run.starts += 1
        return path

    kinds = [
        (DATABASE, LMDB_MAGIC, 0),  # the meta pages
        (DATABASE, b"k/many/1000", 0),
        (DATABASE, b"k/large", 3 * BLOCK),
        (INDEX, b"k/many/1000", 0),
        ("snap/*.snap", b"members", 0),
        (f"{DATABASE}-lock", LMDB_MAGIC, 0),
        (f"{INDEX}-lock", LMDB_MAGIC, 0),
    ]
    for kind in random.sample(kinds, min(len(kinds), run.max_starts or len(kinds))):
        _fill_store(member, run.history, 2000)
        damage(*kind)
        run.history.assert_complete(member.start())
        assert disk.failed_requests, f"{kind} was not read"
    if run.max_starts:
        return
    for pattern, content, exit_code in (
        (LOG, b"k/some/", EXIT_LOG_LOST),
        ("manifest", b"member_id", EXIT_FAILED),
    ):
        run.history.write_some(member, 1, (20,))
        path = damage(pattern, content, 0)
        assert not member.start().serves()
        assert member.process.poll() == exit_code
        assert path.name in member.describe()
        disk.set_faults()
        run.history.assert_complete(member.start())
    report = member.directory / "member/crash-report"
    member.stop()
    report.write_text("Fatal Python error: Bus error")
    damage(report.name, b"Fatal", 0)
    run.history.assert_complete(member.start())
    # A worker checks large files, and only after a crash.
    with member.connect() as db:
        run.history.write(db, "long" * 1500, 1)
    for kind in ((INDEX, b"long" * 100, 0), (DATABASE, b"k/many/11000", 0)):
        _fill_store(member, run.history, 12_000)
        damage(*kind)
        report.write_text("Fatal Python error: Bus error")
        run.history.assert_complete(member.start())
        assert disk.failed_requests, f"{kind} was not read"
        assert kind[0] == DATABASE or "replaced" not in member.log_path.read_text()


ALL = (full_disk, disk_faults, unreadable_pages)
