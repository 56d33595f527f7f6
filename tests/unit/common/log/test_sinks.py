"""Tests for log sinks: file rotation, the systemd journal, and pipes with slow readers."""

from __future__ import annotations

import gzip
import os
import socket
import threading
from pathlib import Path

import pytest

from harness.polling import HANG_SECONDS
from kvorum._common.log_sinks import (
    JournaldLogSink,
    LogRotationConfig,
    RotatingFileSink,
    StdioLogSink,
    encode_journal_entry,
)

LINE = b"x" * 99 + b"\n"


def make_rotating_sink(path: Path, **settings: int | bool) -> RotatingFileSink:
    sink = RotatingFileSink(str(path), LogRotationConfig(**settings))
    sink.limit = 1000
    return sink


def write_lines(sink: RotatingFileSink, count: int) -> None:
    for _ in range(count):
        sink.write(LINE, "info")


def test_file_rotates_before_exceeding_size_limit(tmp_path: Path) -> None:
    sink = make_rotating_sink(tmp_path / "k.log")
    write_lines(sink, 10)
    assert sink.list_backups() == []
    write_lines(sink, 1)
    (backup,) = sink.list_backups()
    assert (backup.stat().st_size, (tmp_path / "k.log").stat().st_size) == (1000, 100)
    assert backup.name.startswith("k-")
    assert backup.suffix == ".log"
    sink.close()


def create_backups(directory: Path, *timestamps: str) -> list[Path]:
    paths = [directory / f"k-{timestamp}.log" for timestamp in timestamps]
    for path in paths:
        path.write_bytes(b"old")
    return paths


def test_maxbackups_removes_oldest_backups_but_not_unrelated_files(tmp_path: Path) -> None:
    oldest, newer = create_backups(tmp_path, "2020-01-01T00-00-00.000", "2021-01-01T00-00-00.000")
    unrelated = tmp_path / "k-other.log"
    unrelated.write_text("mine")
    sink = make_rotating_sink(tmp_path / "k.log", maxbackups=2)
    write_lines(sink, 11)
    sink.close()
    assert not oldest.exists()
    assert newer.exists()
    assert unrelated.exists()
    assert len(sink.list_backups()) == 2


def test_backups_older_than_maxage_are_removed(tmp_path: Path) -> None:
    old, fresh = create_backups(tmp_path, "2020-01-01T00-00-00.000", "2021-01-01T00-00-00.000")
    os.utime(old, (0, 0))
    sink = make_rotating_sink(tmp_path / "k.log", maxage=1)
    write_lines(sink, 11)
    sink.close()
    assert not old.exists()
    assert fresh.exists()


def test_backups_are_compressed(tmp_path: Path) -> None:
    sink = make_rotating_sink(tmp_path / "k.log", compress=True)
    write_lines(sink, 11)
    sink.close()
    (backup,) = sink.list_backups()
    assert backup.name.endswith(".log.gz")
    assert gzip.decompress(backup.read_bytes()) == LINE * 10


def test_sink_drops_lines_while_directory_is_missing(tmp_path: Path) -> None:
    directory = tmp_path / "logs"
    sink = make_rotating_sink(directory / "k.log")
    write_lines(sink, 10)
    (directory / "k.log").unlink()
    directory.rmdir()
    write_lines(sink, 2)
    assert sink.dropped == 2
    directory.mkdir()
    write_lines(sink, 1)
    assert (directory / "k.log").read_bytes() == LINE
    sink.close()


@pytest.mark.parametrize(
    ("text", "rotation"),
    [
        ("{}", LogRotationConfig()),
        ('{"MaxSize": 5, "localtime": true, "x": 1}', LogRotationConfig(maxsize=5, localtime=True)),
        ('{"maxage": null}', LogRotationConfig()),
    ],
)
def test_rotation_config_is_parsed(text: str, rotation: LogRotationConfig) -> None:
    assert LogRotationConfig.parse(text) == rotation


@pytest.mark.parametrize("text", ['{"maxsize": true}', '{"compress": 1}', '{"maxage": 1.5}'])
def test_rotation_config_rejects_wrong_types(text: str) -> None:
    with pytest.raises(ValueError, match="invalid log rotation config"):
        LogRotationConfig.parse(text)


@pytest.mark.realtime
def test_journal_sink_sends_priority_and_multiline_message(tmp_path: Path) -> None:
    path = str(tmp_path / "journal")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journal:
        journal.bind(path)
        journal.settimeout(HANG_SECONDS)
        sink = JournaldLogSink(path)
        sink.write(b"two\nlines\n", "warn")
        received = journal.recv(4096)
        sink.close()
    assert received == encode_journal_entry(b"two\nlines", "warn")
    assert b"PRIORITY=4\n" in received
    assert received.endswith(b"MESSAGE\n\x09\0\0\0\0\0\0\0two\nlines\n")


@pytest.mark.realtime
def test_journal_sink_uses_fallback_without_journal(tmp_path: Path) -> None:
    read_fd, write_fd = os.pipe()
    sink = JournaldLogSink(str(tmp_path / "none"), fallback_fd=write_fd)
    sink.write(b"line\n", "info")
    assert os.read(read_fd, 100) == b"line\n"
    sink.close()
    os.close(read_fd)
    os.close(write_fd)


def test_stream_sink_waits_for_slow_reader() -> None:
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    long_line = b"z" * 300_000  # larger than the pipe buffer
    received = bytearray()

    def drain_pipe() -> None:
        while len(received) < len(long_line):
            received.extend(os.read(read_fd, 65536))

    reader = threading.Thread(target=drain_pipe)
    reader.start()
    sink = StdioLogSink(write_fd)
    sink.write(long_line, "info")
    reader.join(HANG_SECONDS)
    assert bytes(received) == long_line
    assert sink.dropped == 0
    os.close(read_fd)
    os.close(write_fd)


def test_stream_sink_drops_line_when_reader_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum._common.log_sinks.STALL_TIMEOUT_SECONDS", 0.01)
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    sink = StdioLogSink(write_fd)
    sink.write(b"z" * 300_000, "info")
    assert sink.dropped == 1
    os.close(read_fd)
    os.close(write_fd)
