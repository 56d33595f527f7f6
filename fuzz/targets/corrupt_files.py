"""Starts members and runs kvorumutl commands on corrupt, swapped or forged files."""

from __future__ import annotations

import hashlib
import time
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Final

from fuzz.fixtures.stopped_member_files import (
    FULL_BACKUP_GLOB,
    DataDirFixture,
    ProcessResult,
    describe_abnormal_exit,
)
from fuzz.fuzz_case import FuzzCase
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.targets.member_shutdown import generate_shutdown_case
from kvorum._operations.backup.object_names import (
    SIGNATURE_LENGTH,
    SIGNER_LENGTH,
    generate_timeline_name,
    parse_object_name,
)
from kvorum._operations.backup.signing import encode_digest

BACKUP_FILE: Final = "backup"
DATABASE_FILE: Final = "data/member/snap/kvorum.mdb"
INDEX_FILE: Final = "data/member/snap/index.mdb"
WAL_GLOB: Final = "data/member/wal/*.wal"
SNAP_GLOB: Final = "data/member/snap/*.snap"

RESTORE_COMMAND: Final = ("snapshot", "restore", BACKUP_FILE, "--data-dir=restored")
STATUS_COMMAND: Final = ("snapshot", "status", BACKUP_FILE)
COMMANDS: Final = (
    *(
        (STATUS_COMMAND, BACKUP_FILE),
        (RESTORE_COMMAND, BACKUP_FILE),
        (("hashkv", BACKUP_FILE), BACKUP_FILE),
    ),
    *((("hashkv", "data"), DATABASE_FILE), (("defrag", "--data-dir=data"), DATABASE_FILE)),
    *((("snapshot", "status", DATABASE_FILE), DATABASE_FILE), (("verify", "data"), WAL_GLOB)),
    *(((), WAL_GLOB), ((), SNAP_GLOB), ((), DATABASE_FILE), ((), INDEX_FILE)),
)
"""(kvorumutl command, file to corrupt) pairs. If the command is empty, the case starts a member
instead."""

PAGE_BYTES: Final = 4096
CORRUPTION_SIZES: Final = (1, 8, 100, PAGE_BYTES, 10 * PAGE_BYTES)
UNRELATED_CONTENTS: Final = (
    b"",
    b"x",
    b"\x89PNG\r\n\x1a\n",
    b"SQLite format 3\0",
    b"\0" * PAGE_BYTES,
    b"\xff" * 99,
)
CORRUPTION_MODES: Final = ("cut off", "flipped", "zeros", "foreign")
SWAPPED: Final = "swapped with another member's"
"""The corruption mode that replaces a file with another member's copy. It is never applied to the
WAL or the database, because the member would then wait for the other member's cluster."""
DAY_OFFSETS: Final = (0, -1, 1, -400, 27_000)
"""The dates to give forged backups, in days from today. A backup can have any date, because clocks
can be wrong and file names can be forged."""
BOMB_BYTES: Final = 1 << 30


@dataclass(frozen=True, slots=True)
class CorruptFileCase:
    """Corrupts one file and runs a command. `position` is in units of 1/65,536 of the file size."""

    command: tuple[str, ...]
    file: str
    mode: str
    position: int
    size: int
    replacement: bytes

    @property
    def description(self) -> str:
        return f"{' '.join(self.command) or 'startup'}, {self.file}: {self.mode}"

    def corrupt_data(self, data: bytes, other: bytes) -> bytes:
        """Return the corrupted contents of the file."""
        offset = len(data) * self.position >> 16
        if self.mode in ("foreign", SWAPPED):
            return self.replacement if self.mode == "foreign" else other
        if self.mode == "cut off":
            return data[:offset]
        if self.mode == "zeros":
            offset -= offset % PAGE_BYTES
        piece = data[offset : offset + self.size]
        new = bytes(len(piece)) if self.mode == "zeros" else bytes(byte ^ 255 for byte in piece)
        return data[:offset] + new + data[offset + self.size :]

    def run(self, server: Any) -> tuple[ProcessResult, bool]:
        """Corrupt the file and run the command. Return the process result and a flag that is true
        if the data has changed unexpectedly."""
        assert isinstance(server, DataDirFixture)
        expected = server.get_expected_data(self.command)
        server.reset_files()
        file, other = (
            max(directory.glob(self.file))
            for directory in (server.directory, server.other_directory)
        )
        file.write_bytes(self.corrupt_data(file.read_bytes(), other.read_bytes()))
        result = server.run_command(*self.command)
        if not self.command and result.code is not None and result.code < 0:
            # Some corrupt pages crash LMDB. Start the member again, so that it can report the cause
            # of the crash.
            result = server.run_command()
        actual = server.get_resulting_data(self.command, result)
        return result, self._must_preserve_data() and actual not in (None, expected)

    def _must_preserve_data(self) -> bool:
        """Return whether the resulting data must match the original. This is not required if an
        LMDB file was corrupted, because LMDB has no checksums and cannot detect the damage."""
        return (
            self.file == INDEX_FILE
            if self.mode == SWAPPED
            else self.file not in (DATABASE_FILE, INDEX_FILE)
        )

    def describe_mismatch(self, expected: Any, actual: tuple[ProcessResult, bool]) -> str:
        result, data_differs = actual
        return describe_abnormal_exit(result) or (
            f"data differs\n{result.output}" if data_differs else ""
        )

    def format_reproducer(self) -> str:
        return f"{self!r}\n# kvorum{'utl' if self.command else ''} {' '.join(self.command)}"


@dataclass(frozen=True, slots=True)
class ForgedBackupCase:
    """An attacker with append-only access adds a forged full backup to the archive. The operator
    then restores from that archive."""

    content: str
    day_offset: int
    revisions_ahead: int
    """How many revisions the forged backup is ahead of the newest real one."""
    same_timeline: bool
    """Whether the forged backup claims to belong to the existing timeline."""
    signed: bool
    """Whether the forged backup carries a signature copied from a real one."""
    allow_unsigned: bool
    """Whether the operator allows unsigned backups to be restored. In that case, the attacker can
    control the restored data, but still must not be able to exhaust memory."""

    @property
    def description(self) -> str:
        return f"an archive with a forged backup: {self.content}"

    def run(self, server: Any) -> tuple[ProcessResult, bool]:
        assert isinstance(server, DataDirFixture)
        command = "restore", f"file://{server.directory}/archive", "--data-dir=restored", "--yes"
        expected = server.get_expected_data(command)
        server.reset_files()
        self._add_forged_backup(server.directory / "archive", server.other_directory / "archive")
        if self.allow_unsigned:
            return server.run_command(*command, "--unsigned"), False
        result = server.run_command(*command)
        return result, server.get_resulting_data(command, result) not in (None, expected)

    def _add_forged_backup(self, archive: Path, other_archive: Path) -> None:
        own, other = (
            max(directory.glob(FULL_BACKUP_GLOB)) for directory in (archive, other_archive)
        )
        contents = {
            "nothing": b"",
            "another database": other.read_bytes(),
            "a bomb": _build_compression_bomb(),
        }
        content, now = contents[self.content], time.time() + 86400 * self.day_offset
        backup = parse_object_name(str(own.relative_to(archive)))
        assert backup is not None
        forged = backup._replace(
            last=backup.last + self.revisions_ahead,
            time=int(now),
            size=len(content),
            timeline=backup.timeline if self.same_timeline else generate_timeline_name(now),
            digest=encode_digest(hashlib.sha256(content)),
        ).with_new_name()
        name, dot, suffix = forged.name.partition(".")
        if self.signed:
            name += own.name.partition(".")[0][-SIGNER_LENGTH - SIGNATURE_LENGTH - 2 :]
        file = archive / f"{name}{dot}{suffix}"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)

    def describe_mismatch(self, expected: Any, actual: tuple[ProcessResult, bool]) -> str:
        result, data_differs = actual
        return describe_abnormal_exit(result) or (
            f"forged data was restored\n{result.output}" if data_differs else ""
        )

    def format_reproducer(self) -> str:
        return f"{self!r}\n# kvorumutl restore ARCHIVE"


@cache
def _build_compression_bomb() -> bytes:
    """Return a few KB of data that decompress to a gigabyte."""
    import zstandard

    compressor = zstandard.ZstdCompressor().compressobj()
    zeros = bytes(1 << 20)
    return (
        b"".join(compressor.compress(zeros) for _ in range(BOMB_BYTES >> 20)) + compressor.flush()
    )


class CorruptFilesTarget:
    name = "files"
    create_fixture = DataDirFixture

    def generate_case(self, choices: ReplayableRandomSource) -> FuzzCase:
        if choices.percent_chance(30):
            content = choices.pick(("another database", "a bomb", "nothing"))
            day_offset, revisions_ahead = choices.pick(DAY_OFFSETS), choices.int_below(10)
            same_timeline, signed, allow_unsigned = (
                choices.percent_chance(percent) for percent in (50, 50, 30)
            )
            return ForgedBackupCase(
                content, day_offset, revisions_ahead, same_timeline, signed, allow_unsigned
            )
        if choices.percent_chance(10):
            return generate_shutdown_case(choices)
        command, file = choices.pick(COMMANDS)
        mode = choices.pick(
            CORRUPTION_MODES if file in (WAL_GLOB, DATABASE_FILE) else (*CORRUPTION_MODES, SWAPPED)
        )
        position, size = choices.int_below(1 << 16), choices.pick(CORRUPTION_SIZES)
        return CorruptFileCase(
            command, file, mode, position, size, choices.pick(UNRELATED_CONTENTS)
        )
