"""Tests for logging: etcd's line format, log levels, and failing sinks."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from harness.compiled_module_list import ROOT, list_compiled_modules
from harness.server_binaries import EtcdBinaries
from kvorum._common import log
from kvorum._common.log_sinks import StdioLogSink

TIMESTAMP_PATTERN = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}(Z|[+-]\d{4})")


class MemorySink:
    """A log sink that stores lines in memory."""

    def __init__(self) -> None:
        self.lines: list[bytes] = []
        self.levels: list[str] = []
        self.dropped = 0

    def write(self, line: bytes, level: str) -> None:
        self.lines.append(line)
        self.levels.append(level)

    def close(self) -> None:
        pass

    def records(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.lines]


@pytest.fixture
def sink() -> MemorySink:
    return MemorySink()


@pytest.fixture
def captured_log(sink: MemorySink) -> log.SharedLoggerState:
    shared = log.SharedLoggerState()
    shared.sinks = [sink]
    return shared


@pytest.fixture
def logger(captured_log: log.SharedLoggerState) -> log.Logger:
    return log.Logger(captured_log)


@pytest.fixture
def default_log() -> Iterator[log.SharedLoggerState]:
    """Yield the process-wide log, and restore its settings afterwards."""
    shared = log.get_log_core()
    before = (shared.level, shared.format)
    yield shared
    shared.level, shared.format = before
    shared.replace_sinks([StdioLogSink(2)])


def test_caller_falls_back_to_module_path_in_compiled_code(
    captured_log: log.SharedLoggerState, sink: MemorySink
) -> None:
    log.Logger(captured_log, module_path="apply/state_machine.py").bind(a=1).warn("alarm raised")
    log.Logger(captured_log, module_path="log/test_log.py").warn("here")
    callers = [record["caller"] for record in sink.records()]
    assert callers[0] == "apply/state_machine.py:0"
    assert re.fullmatch(r"log/test_log\.py:[1-9]\d*", callers[1])


def test_compiled_modules_pass_their_name_to_get_logger() -> None:
    modules = [ROOT / path for path in list_compiled_modules()]
    logging_modules = [path for path in modules if "get_logger" in path.read_text()]
    assert logging_modules
    assert [
        path for path in logging_modules if "get_logger(__name__)" not in path.read_text()
    ] == []


def test_json_line_has_expected_fields(logger: log.Logger, sink: MemorySink) -> None:
    logger.info("hello", member_id="8e9e", took=timedelta(milliseconds=1.5), step__count=2)
    (line,) = sink.lines
    assert line.endswith(b"}\n")
    record = json.loads(line)
    assert list(record) == ["level", "ts", "caller", "msg", "member-id", "took", "step_count"]
    assert record["level"] == "info"
    assert TIMESTAMP_PATTERN.fullmatch(record["ts"])
    assert re.fullmatch(r"log/test_log\.py:\d+", record["caller"])
    assert (record["msg"], record["took"], record["step_count"]) == ("hello", "1.5ms", 2)


def test_line_format_matches_etcd(
    logger: log.Logger, sink: MemorySink, etcd35: EtcdBinaries
) -> None:
    etcd = etcd35.etcd
    result = subprocess.run(
        [etcd, "--heartbeat-interval=500"], capture_output=True, text=True, check=False, timeout=20
    )
    etcd_records = [json.loads(line) for line in result.stderr.splitlines()]
    assert etcd_records[-1]["error"].startswith("--election-timeout[1000ms]")
    logger.info("Running: ", args=["x"])
    logger.warn("failed to verify flags", error=ValueError("--election-timeout[1000ms] ..."))
    for record, etcd_record in zip(sink.records(), etcd_records, strict=True):
        assert list(record) == list(etcd_record)
        assert {key: type(value) for key, value in record.items()} == {
            key: type(value) for key, value in etcd_record.items()
        }
        assert (record["level"], record["msg"]) == (etcd_record["level"], etcd_record["msg"])


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b"key", "key"),
        (b"\xff\x00", "\\xff\x00"),
        (bytearray(b"a"), "a"),
        (18446744073709551615, 18446744073709551615),
        (True, True),
        (None, None),
        (1.25, 1.25),
        (float("nan"), "nan"),
        (float("-inf"), "-inf"),
        (timedelta(hours=1), "1h0m0s"),
        (timedelta(microseconds=-5), "-5µs"),
        (["a", b"b", 3], ["a", "b", 3]),
        ({"k": timedelta(seconds=1)}, {"k": "1s"}),
        (ValueError("bad thing"), "bad thing"),
        (KeyError(), "KeyError"),
        (Path("/x"), "/x"),
        ("line\nbreak \ud800 ü", "line\nbreak \ud800 ü"),
    ],
)
def test_field_values_are_converted_to_json(
    logger: log.Logger, sink: MemorySink, value: object, expected: object
) -> None:
    logger.info("m", value=value)
    assert sink.records()[0]["value"] == expected


class UnprintableValue:
    def __str__(self) -> str:
        raise RuntimeError("no text for you")


def test_unprintable_value_does_not_drop_line(logger: log.Logger, sink: MemorySink) -> None:
    logger.info("m", value=UnprintableValue(), other=1)
    record = sink.records()[0]
    assert record["value"] == "<unprintable UnprintableValue: RuntimeError('no text for you')>"
    assert record["other"] == 1


def test_fields_cannot_override_builtin_keys(logger: log.Logger, sink: MemorySink) -> None:
    logger.info("real", msg="other", level="none")
    record = sink.records()[0]
    assert (record["msg"], record["level"]) == ("real", "info")
    assert (record["msg_"], record["level_"]) == ("other", "none")


@pytest.mark.parametrize(
    ("level", "expected"),
    [
        ("debug", ["debug", "info", "warn", "error"]),
        ("info", ["info", "warn", "error"]),
        ("warn", ["warn", "error"]),
        ("error", ["error"]),
        ("panic", []),
        ("fatal", []),
    ],
)
def test_lines_below_log_level_are_filtered(
    logger: log.Logger,
    captured_log: log.SharedLoggerState,
    sink: MemorySink,
    level: str,
    expected: list[str],
) -> None:
    captured_log.level = log.LEVELS[level]
    for write in (logger.debug, logger.info, logger.warn, logger.error):
        write("m")
    assert sink.levels == expected
    assert logger.is_enabled(log.DEBUG) == (level == "debug")


def test_level_changes_at_run_time(default_log: log.SharedLoggerState) -> None:
    sink = MemorySink()
    default_log.replace_sinks([sink])
    logger = log.get_logger()
    logger.debug("before")
    log.set_log_level("debug")
    logger.debug("after")
    assert [record["msg"] for record in sink.records()] == ["after"]
    with pytest.raises(ValueError, match='unknown log level "loud"'):
        log.set_log_level("loud")


def test_console_format_is_tab_separated(
    logger: log.Logger, captured_log: log.SharedLoggerState, sink: MemorySink
) -> None:
    captured_log.format = "console"
    logger.warn("look", a=1)
    logger.info("bare")
    first, second = (line.decode().rstrip("\n").split("\t") for line in sink.lines)
    assert first[1] == "warn"
    assert first[3:] == ["look", '{"a":1}']
    assert second[1] == "info"
    assert second[3:] == ["bare"]


def test_timestamp_includes_utc_offset(
    logger: log.Logger, sink: MemorySink, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TZ", "XYZ-5:30")
    time.tzset()
    try:
        logger.info("m")
    finally:
        monkeypatch.undo()
        time.tzset()
    assert sink.records()[0]["ts"].endswith("+0530")


def test_fatal_writes_and_exits_with_1(logger: log.Logger, sink: MemorySink) -> None:
    with pytest.raises(SystemExit) as caught:
        logger.fatal("no way", error="e")
    assert caught.value.code == 1
    assert sink.levels == ["fatal"]


def test_failing_sink_does_not_affect_other_sinks(
    captured_log: log.SharedLoggerState, sink: MemorySink
) -> None:
    read_fd, write_fd = os.pipe()
    os.close(read_fd)  # Python ignores SIGPIPE, so writing to the pipe fails with EPIPE
    captured_log.sinks = [StdioLogSink(write_fd), sink]
    logger = log.Logger(captured_log)
    logger.info("one")
    logger.error("two")
    os.close(write_fd)
    assert len(sink.lines) == 2
    assert captured_log.dropped == 2


def test_sink_drops_lines_when_disk_is_full(captured_log: log.SharedLoggerState) -> None:
    fd = os.open("/dev/full", os.O_WRONLY)
    captured_log.sinks = [StdioLogSink(fd)]
    log.Logger(captured_log).info("one")
    os.close(fd)
    assert captured_log.dropped == 1


class TestConfigure:
    def test_outputs_select_stdout_or_stderr(
        self, default_log: log.SharedLoggerState, capfd: pytest.CaptureFixture[str]
    ) -> None:
        log.configure_logging(outputs=["stdout"])
        log.get_logger().info("out")
        log.configure_logging(outputs=["default"], format="console")
        log.get_logger().info("err")
        captured = capfd.readouterr()
        assert json.loads(captured.out)["msg"] == "out"
        assert captured.err.endswith("\terr\n")

    def test_duplicate_outputs_share_one_sink(self, default_log: log.SharedLoggerState) -> None:
        log.configure_logging(outputs=["stderr", "stderr"])
        assert len(default_log.sinks) == 1

    @pytest.mark.parametrize(
        ("settings", "error"),
        [
            ({"level": "loud"}, "unknown log level"),
            ({"format": "xml"}, "unknown log format"),
            ({"outputs": ["default", "stderr"]}, "multi logoutput"),
            ({"outputs": ["stderr"], "rotation": "{}"}, "exactly one file"),
            ({"outputs": ["/x"], "rotation": "["}, "improperly formatted"),
            ({"outputs": ["/x"], "rotation": "[]"}, "must be a JSON object"),
        ],
    )
    def test_invalid_settings_are_rejected(
        self, default_log: log.SharedLoggerState, settings: dict[str, Any], error: str
    ) -> None:
        before = list(default_log.sinks)
        with pytest.raises(ValueError, match=error):
            log.configure_logging(**settings)
        assert default_log.sinks == before


@pytest.mark.parametrize("log_format", log.FORMATS)
@pytest.mark.parametrize(
    "value",
    [
        "n" * 1_400_000,
        b"n" * 1_400_000,
        ValueError("n" * 1_400_000),
        ["n" * 50] * 9999,
        {"n" * 99999: 1},
    ],
)
def test_long_client_supplied_values_are_truncated(
    captured_log: log.SharedLoggerState,
    logger: log.Logger,
    sink: MemorySink,
    log_format: str,
    value: object,
) -> None:
    captured_log.format = log_format
    logger.warn("invalid authentication was requested", user=value)
    logger.warn(f"unknown: {value}")
    assert max(map(len, sink.lines)) < 2 * log.MAX_TEXT_LENGTH
    assert b" more)" in sink.lines[0]
