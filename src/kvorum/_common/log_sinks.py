"""The destinations of log lines: standard streams, files, rotated files, and the systemd journal.

The thread that logs a line also writes it to the sink. If this fails, the sink drops the line and
counts it, because a member must continue without its log.

Python's handlers rotate either by size or by time, whereas etcd's settings combine size, age and
number. A message for the journal is one datagram, which does not justify systemd-python and the C
compiler that it needs.
"""

from __future__ import annotations

import json
import os
import re
import select
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from kvorum._common.fsync import durable_rename

STALL_TIMEOUT_SECONDS: Final = 1.0
"""How long to wait for the slow reader of a non-blocking stream, in seconds.

After that, the line is dropped.
"""

JOURNAL_SOCKET: Final = "/run/systemd/journal/socket"
# These are syslog's priorities. Lower numbers are more urgent.
_JOURNAL_PRIORITY: Final = {
    "debug": 7,
    "info": 6,
    "warn": 4,
    "error": 3,
    "dpanic": 2,
    "panic": 2,
    "fatal": 2,
}


class LogSink(Protocol):
    """A destination for log lines. ``dropped`` counts the lines that could not be written."""

    dropped: int

    def write(self, line: bytes, level: str) -> None:
        """Write one complete line, including the newline. This never raises an exception."""

    def close(self) -> None: ...


class StdioLogSink:
    """Standard output or standard error, which belongs to the process and is never closed here."""

    __slots__ = ("dropped", "fd")

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.dropped = 0

    def write(self, line: bytes, level: str) -> None:
        try:
            write_all(self.fd, line)
        except OSError:
            self.dropped += 1

    def close(self) -> None:
        """Do nothing, because the file descriptor belongs to the process."""


def write_all(fd: int, data: bytes) -> None:
    """Write all of `data`, even to a pipe that another process has made non-blocking.

    Raises OSError. This is a TimeoutError if the reader does not read for `STALL_TIMEOUT_SECONDS`
    seconds.
    """
    written = 0
    while written < len(data):
        try:
            written += os.write(fd, data[written:] if written else data)
        except BlockingIOError:
            # Standard error may be shared with a program that has made it non-blocking.
            if not select.select([], [fd], [], STALL_TIMEOUT_SECONDS)[1]:
                raise TimeoutError("nobody is reading the log") from None


class FileLogSink(StdioLogSink):
    """A file to which lines are appended. It is created if it does not exist.

    Raises OSError if the file cannot be opened.
    """

    __slots__ = ()

    def __init__(self, path: str) -> None:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        super().__init__(os.open(path, flags, 0o666))

    def close(self) -> None:
        os.close(self.fd)


class LogRotationConfig(NamedTuple):
    """The settings in --log-rotation-config-json.

    ``maxsize`` is in MB (0 means 100), and ``maxage`` in days. ``maxbackups`` is the number of old
    files to keep. For the latter two, 0 means no limit.
    """

    maxsize: int = 0
    maxage: int = 0
    maxbackups: int = 0
    localtime: bool = False
    compress: bool = False

    @classmethod
    def parse(cls, text: str) -> LogRotationConfig:
        """Parse the JSON object like Go: keys are not case-sensitive, and unknown ones are ignored.

        Raises ValueError with a message that describes the problem.
        """
        try:
            parsed = json.loads(text)
        except ValueError as error:
            raise ValueError(f"improperly formatted log rotation config: {error}") from None
        if not isinstance(parsed, dict):
            raise ValueError("invalid log rotation config: it must be a JSON object")
        field_types = {name: type(default) for name, default in cls._field_defaults.items()}
        values: dict[str, Any] = {}
        for key, value in parsed.items():
            field_type = field_types.get(key.lower())
            if field_type is None or value is None:
                continue
            # Compare the type, because `isinstance` treats True as a number.
            if type(value) is not field_type:
                raise ValueError(
                    f"invalid log rotation config: {key} must be {field_type.__name__}"
                )
            values[key.lower()] = value
        return cls(**values)


class RotatingFileSink:
    """A file that is renamed and replaced with a new one before a line would make it exceed the
    limit.

    The old file is renamed to ``<stem>-<time><suffix>``.
    """

    MEGABYTE: Final = 1 << 20

    def __init__(self, path: str, rotation: LogRotationConfig) -> None:
        self.path = Path(path)
        self.rotation = rotation
        self.limit = (rotation.maxsize or 100) * self.MEGABYTE
        self.dropped = 0
        self._file: FileLogSink | None = None
        self._size = 0
        self._cleaner: threading.Thread | None = None
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self._open()

    def write(self, line: bytes, level: str) -> None:
        try:
            # An empty file accepts any line. Otherwise, a line above the limit would cause endless
            # rotation.
            if self._size + len(line) > self.limit and self._size:
                self._rotate()
            # The file could not be opened after the last rotation.
            if self._file is None:
                self._open()
            assert self._file is not None
            write_all(self._file.fd, line)
            self._size += len(line)
        except OSError:
            self.dropped += 1

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
        if self._cleaner is not None:
            self._cleaner.join()

    def _open(self) -> None:
        self._file = FileLogSink(str(self.path))
        self._size = os.fstat(self._file.fd).st_size

    def _rotate(self) -> None:
        """Rename the file, and start a new one."""
        if self._file is not None:
            self._file.close()
            self._file = None
        now = time.time()
        time_parts = time.localtime(now) if self.rotation.localtime else time.gmtime(now)
        # The name has the same format as in the library that etcd uses (lumberjack).
        timestamp = (
            time.strftime("%Y-%m-%dT%H-%M-%S", time_parts) + f".{int(now * 1000) % 1000:03d}"
        )
        backup = self.path.with_name(f"{self.path.stem}-{timestamp}{self.path.suffix}")
        with suppress(FileNotFoundError):  # the file was deleted, so just start a new one
            self.path.rename(backup)
        self._open()
        self._start_cleanup_thread()

    def _start_cleanup_thread(self) -> None:
        """Delete and compress old files in a thread, so that logging does not have to wait."""
        # There can be only one such thread at a time, because two would compress the same file.
        if self._cleaner is not None and self._cleaner.is_alive():
            return
        self._cleaner = threading.Thread(
            target=self._prune_and_compress_backups, name="log-rotation", daemon=True
        )
        self._cleaner.start()

    def _prune_and_compress_backups(self) -> None:
        """Delete old files if there are too many or they are too old, and compress the others if
        enabled."""
        rotation = self.rotation
        newest_first = self.list_backups()
        keep = newest_first[: rotation.maxbackups] if rotation.maxbackups else newest_first
        cutoff = time.time() - rotation.maxage * 86400 if rotation.maxage else 0.0
        for backup in newest_first:
            try:
                if backup not in keep or backup.stat().st_mtime < cutoff:
                    backup.unlink()
                elif rotation.compress and backup.suffix != ".gz":
                    _gzip_file(backup)
            except OSError:
                self.dropped += 1

    def list_backups(self) -> list[Path]:
        """Return the remaining old files, newest first."""
        stem, suffix = re.escape(self.path.stem), re.escape(self.path.suffix)
        pattern = re.compile(rf"{stem}-\d{{4}}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{{3}}{suffix}(\.gz)?")
        backups = [path for path in self.path.parent.iterdir() if pattern.fullmatch(path.name)]
        return sorted(backups, key=lambda path: path.name, reverse=True)


def _gzip_file(path: Path) -> None:
    """Replace a file with a gzipped one, which gets its name only when it is complete."""
    import gzip  # rarely needed, so startup does not wait for these
    import shutil

    target = path.with_name(path.name + ".gz")
    temp_path = path.with_name(path.name + ".gz.tmp")
    with path.open("rb") as source, gzip.open(temp_path, "wb") as compressed:
        shutil.copyfileobj(source, compressed)
    durable_rename(temp_path, target)
    path.unlink()


class JournaldLogSink:
    """The systemd journal, which receives one datagram per line.

    If there is no journal, lines are written to standard error.
    """

    def __init__(self, path: str = JOURNAL_SOCKET, fallback_fd: int = 2) -> None:
        self.dropped = 0
        self._path = path
        self._fallback = StdioLogSink(fallback_fd)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)

    def write(self, line: bytes, level: str) -> None:
        try:
            self._socket.sendto(encode_journal_entry(line.rstrip(b"\n"), level), self._path)
        except OSError:
            # There is no journal, as in a container, or it does not accept such a long line.
            self._fallback.write(line, level)
            self.dropped = self._fallback.dropped

    def close(self) -> None:
        self._socket.close()


def encode_journal_entry(text: bytes, level: str) -> bytes:
    """Encode one entry in the journal's native protocol."""
    # The length of MESSAGE precedes its value, because the text may contain a newline.
    size = len(text).to_bytes(8, "little")
    priority = _JOURNAL_PRIORITY[level]
    return (
        f"PRIORITY={priority}\nSYSLOG_IDENTIFIER=kvorum\n".encode()
        + b"MESSAGE\n"
        + size
        + text
        + b"\n"
    )
