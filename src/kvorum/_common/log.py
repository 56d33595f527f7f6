"""The log: one JSON object per line, with the same keys as in etcd, so that etcd's log tools can
read it.

{"level":"info","ts":"2026-01-31T12:00:00.123456Z","caller":"assembly/member.py:8","msg":"...",...}

Fields are keyword arguments. A single underscore becomes a hyphen (``member_id`` becomes
``member-id``, as in etcd), and a double underscore becomes a single one. Durations are passed as
`timedelta` or using `to_duration`. As in etcd's logger, if a message occurs more than 100 times in
a second, only every hundredth further occurrence is written.

This module does not use Python's ``logging``, because an embedded member must not change its
application's logging.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any, Final, NoReturn

from kvorum._common.gocompat import durations
from kvorum._common.log_sinks import (
    FileLogSink,
    JournaldLogSink,
    LogRotationConfig,
    LogSink,
    RotatingFileSink,
    StdioLogSink,
)

# These are the numbers used by zap, etcd's logger.
DEBUG: Final = -1
INFO: Final = 0
WARN: Final = 1
ERROR: Final = 2
DPANIC: Final = 3
PANIC: Final = 4
FATAL: Final = 5

LEVELS: Final[Mapping[str, int]] = {
    "debug": DEBUG,
    "info": INFO,
    "warn": WARN,
    "error": ERROR,
    "dpanic": DPANIC,
    "panic": PANIC,
    "fatal": FATAL,
}
_LEVEL_NAMES: Final = {number: name for name, number in LEVELS.items()}

FORMATS: Final = ("json", "console")
SAMPLE_FIRST: Final = 100
"""How many lines with the same message and level are written per second."""
SAMPLE_THEREAFTER: Final = 100
"""Of all further lines, one out of this many is written."""
MAX_STACK_FRAMES: Final = 64
MAX_TEXT_LENGTH: Final = 4096
"""How many characters of a message or field are written.

Names chosen by clients can have several megabytes, and each failed login logs one.
"""
_Settings = tuple[str, str, tuple[str, ...], str | None]


class SharedLoggerState:
    """The part that all loggers of a process share: level, format and sinks.

    All of these can be changed at any time. ``settings`` contains the current arguments of
    `configure_logging`, or None if the sinks were set in another way. ``is_redirected`` means that
    the sinks belong to an application that embeds the member.
    """

    def __init__(self) -> None:
        self.settings: _Settings | None = ("info", "json", ("default",), None)
        self.is_redirected = False
        self.level: int = INFO
        self.format = "json"
        # Standard error, until the settings are known.
        self.sinks: list[LogSink] = [StdioLogSink(2)]
        self._lock = threading.RLock()
        self._sample_second = 0
        self._message_counts: dict[tuple[int, str], int] = {}
        self._stamp_second = -1
        self._stamp_prefix = ""
        self._stamp_zone = ""

    @property
    def dropped(self) -> int:
        """The number of lines lost because a sink failed."""
        return sum(sink.dropped for sink in self.sinks)

    def reset_lock_after_fork(self) -> None:
        """Replace the lock, because the thread that held it does not exist in a forked child."""
        self._lock = threading.RLock()

    def replace_sinks(self, sinks: list[LogSink]) -> None:
        """Use these sinks from now on, and close the current ones."""
        with self._lock:
            old, self.sinks = self.sinks, sinks
            self.settings = None
        # Close the sinks without holding the lock, because one of them may have to wait for a
        # thread.
        for sink in old:
            sink.close()

    def write(self, level: int, caller: str, msg: str, fields: Mapping[str, object]) -> None:
        """Write one line to every sink, unless its message occurs too often.

        The caller must already have checked the level.
        """
        msg = truncate_text(msg)
        with self._lock:
            now = time.time_ns()
            # The last line before the process exits is always written.
            if level < PANIC and self._is_sampled_out(level, msg, now // 1_000_000_000):
                return
            name = _LEVEL_NAMES[level]
            timestamp = self._format_timestamp(now)
            encode = encode_console_line if self.format == "console" else encode_json_line
            line = encode(name, timestamp, caller, msg, fields)
            # Write to the sinks while holding the lock, so that lines from different threads are in
            # the order of their times.
            for sink in self.sinks:
                sink.write(line, name)

    def _is_sampled_out(self, level: int, msg: str, second: int) -> bool:
        """Whether to omit a line because its message has occurred too often in this second."""
        if second != self._sample_second:
            self._sample_second = second
            # The dict contains at most the messages of one second.
            self._message_counts.clear()
        count = self._message_counts.get((level, msg), 0) + 1
        self._message_counts[level, msg] = count
        return count > SAMPLE_FIRST and (count - SAMPLE_FIRST) % SAMPLE_THEREAFTER != 0

    def _format_timestamp(self, now: int) -> str:
        """Format a time in nanoseconds, with microseconds and the time zone.

        The zone is Z for UTC, or otherwise an offset such as +0200.
        """
        second, nanos = divmod(now, 1_000_000_000)
        # Everything except the microseconds is formatted only once per second.
        if second != self._stamp_second:
            local_time = time.localtime(second)
            self._stamp_second = second
            self._stamp_prefix = time.strftime("%Y-%m-%dT%H:%M:%S", local_time)
            zone = time.strftime("%z", local_time)
            self._stamp_zone = "Z" if local_time.tm_gmtoff == 0 else zone
        return f"{self._stamp_prefix}.{nanos // 1000:06d}{self._stamp_zone}"


class Logger:
    """Writes lines with a level and fields.

    Creating a logger is cheap. `bind` returns one that adds the same fields to every line.
    """

    __slots__ = ("_fields", "_log", "_module_path")

    def __init__(
        self,
        log: SharedLoggerState,
        fields: Mapping[str, object] | None = None,
        module_path: str = "",
    ) -> None:
        self._log = log
        self._fields = dict(fields) if fields else {}
        self._module_path = module_path

    def bind(self, **fields: object) -> Logger:
        """Return a logger that adds these fields to every line, in addition to the fields of this
        logger."""
        return Logger(self._log, {**self._fields, **fields}, self._module_path)

    def is_enabled(self, level: int) -> bool:
        """Whether lines of this level are written.

        Use this if the fields are expensive to collect.
        """
        return self._log.level <= level

    def debug(self, msg: str, /, **fields: object) -> None:
        if self._log.level <= DEBUG:
            self._write(DEBUG, msg, fields)

    def info(self, msg: str, /, **fields: object) -> None:
        if self._log.level <= INFO:
            self._write(INFO, msg, fields)

    def warn(self, msg: str, /, **fields: object) -> None:
        if self._log.level <= WARN:
            self._write(WARN, msg, fields)

    def error(self, msg: str, /, **fields: object) -> None:
        if self._log.level <= ERROR:
            self._write(ERROR, msg, fields)

    def fatal(self, msg: str, /, **fields: object) -> NoReturn:
        """Write the line, then raise SystemExit(1). Use this when the member cannot start."""
        if self._log.level <= FATAL:
            self._write(FATAL, msg, fields)
        raise SystemExit(1)

    def _write(self, level: int, msg: str, fields: dict[str, object]) -> None:
        if self._fields:
            fields = {**self._fields, **fields}
        self._log.write(level, _find_caller(self._module_path), msg, fields)


def _find_caller(module_path: str) -> str:
    """Return the location of the code that writes to the log, as ``directory/file.py:line``.

    Compiled code has no frame, and therefore no line number. In this case, the frame found here is
    from a different directory than ``module_path``, and the line is shown as 0.
    """
    # This function is called by `Logger._write`, which is called by `info` and similar methods.
    # Their caller is the frame to show.
    frame = sys._getframe(3)
    path = frame.f_code.co_filename
    # Only the last directory is shown, as in etcd.
    slash = path.rfind("/", 0, path.rfind("/"))
    short_path = path[slash + 1 :]
    if module_path and short_path.partition("/")[0] != module_path.partition("/")[0]:
        return f"{module_path}:0"
    return f"{short_path}:{frame.f_lineno}"


def format_stack() -> str:
    """Return the calls that led here, innermost first, for etcd's ``stacktrace`` field."""
    frame = sys._getframe(2)
    calls = traceback.StackSummary.extract(
        traceback.walk_stack(frame), limit=MAX_STACK_FRAMES, lookup_lines=False
    )
    return "\n".join(f"{call.name}\n\t{call.filename}:{call.lineno}" for call in calls)


def format_exception_stack(error: BaseException) -> str:
    """Return the calls through which an exception passed, outermost first, for a ``stacktrace``
    field. For the errors of a task group, these are the calls of the first task that failed."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    calls = traceback.extract_tb(error.__traceback__, limit=-MAX_STACK_FRAMES)
    return "\n".join(f"{call.name}\n\t{call.filename}:{call.lineno}" for call in calls)


def to_duration(seconds: float) -> timedelta:
    """Convert seconds to a duration field: ``lg.info("...", took=log.to_duration(end -
    start))``."""
    return timedelta(seconds=seconds)


_field_names: dict[str, str] = {}  # keyword -> name in the log


def to_log_field_name(name: str) -> str:
    """Return the name under which a keyword argument appears in the log."""
    # Keywords come from the source code, so the cache stays small.
    cached = _field_names.get(name)
    if cached is None:
        cached = "_".join(part.replace("_", "-") for part in name.split("__"))
        _field_names[name] = cached
    return cached


def render_log_value(value: object) -> object:
    """Convert the value of a field into a type that JSON supports, in the same form as in etcd's
    log."""
    if isinstance(value, str):
        return truncate_text(value)
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, float):
        return value if value - value == 0 else str(value)  # JSON does not support NaN and infinity
    # Keys can consist of any bytes, and be as long as a request.
    if isinstance(value, bytes | bytearray | memoryview):
        return truncate_text(
            bytes(value[: MAX_TEXT_LENGTH + 1]).decode("utf-8", "backslashreplace")
        )
    if isinstance(value, timedelta):
        return durations.format_duration(round(value / timedelta(microseconds=1)) * 1000)
    if isinstance(value, BaseException):
        return truncate_text(str(value) or type(value).__name__)
    if isinstance(value, Mapping):
        return _truncate_collection(
            {truncate_text(str(key)): render_log_value(item) for key, item in value.items()}
        )
    if isinstance(value, Iterable):
        return _truncate_collection([render_log_value(item) for item in value])
    return truncate_text(str(value))


def truncate_text(text: str) -> str:
    """Return the text, or its first `MAX_TEXT_LENGTH` characters and how many more there were."""
    omitted = len(text) - MAX_TEXT_LENGTH
    return text if omitted <= 0 else f"{text[:MAX_TEXT_LENGTH]}... ({omitted} more)"


def _truncate_collection(value: object) -> object:
    """Return a rendered collection, or the beginning of its JSON if that is long."""
    text = _to_json(value)
    return value if len(text) <= MAX_TEXT_LENGTH else truncate_text(text)


def _render_fields(fields: Mapping[str, object]) -> dict[str, object]:
    rendered: dict[str, object] = {}
    for name, value in fields.items():
        try:
            # Stack traces have a separate limit.
            rendered[to_log_field_name(name)] = (
                value if name == "stacktrace" else render_log_value(value)
            )
        except Exception as error:  # from a value's __str__; still write the line
            rendered[to_log_field_name(name)] = f"<unprintable {type(value).__name__}: {error!r}>"
    return rendered


_to_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def encode_json_line(
    level: str, timestamp: str, caller: str, msg: str, fields: Mapping[str, object]
) -> bytes:
    """Encode one line in the ``json`` format."""
    record: dict[str, Any] = {"level": level, "ts": timestamp, "caller": caller, "msg": msg}
    # If a field has the same name as one of the first four, a ``_`` is added to its name.
    if fields:
        record |= {
            name if name not in record else f"{name}_": value
            for name, value in _render_fields(fields).items()
        }
    return (_to_json(record) + "\n").encode("utf-8", "backslashreplace")


def encode_console_line(
    level: str, timestamp: str, caller: str, msg: str, fields: Mapping[str, object]
) -> bytes:
    """Encode one line in the ``console`` format: tabs between the parts, and the stack on separate
    lines."""
    parts = [timestamp, level, caller, msg]
    rendered = _render_fields(fields)
    # The stack contains line breaks, so it would be unreadable as JSON.
    stacktrace = rendered.pop("stacktrace", None)
    if rendered:
        parts.append(_to_json(rendered))
    line = "\t".join(parts) + "\n"
    if stacktrace:
        line += f"{stacktrace}\n"
    return line.encode("utf-8", "backslashreplace")


_core = SharedLoggerState()
os.register_at_fork(after_in_child=_core.reset_lock_after_fork)
_root_logger = Logger(_core)


def get_logger(module: str = "") -> Logger:
    """Return the logger of the process.

    It can be created before `configure_logging` is called, and uses the new settings afterwards.
    Modules that may be compiled must pass their ``__name__``, for the ``caller`` of their lines.
    """
    return (
        _root_logger
        if not module
        else Logger(_core, module_path=f"{'/'.join(module.split('.')[-2:])}.py")
    )


def set_log_level(name: str) -> None:
    """Change the level, which is possible at any time. Raises ValueError if the name is unknown."""
    if name not in LEVELS:
        raise ValueError(f'unknown log level "{name}" (one of {", ".join(LEVELS)})')
    _core.level = LEVELS[name]


def get_log_core() -> SharedLoggerState:
    """Return the `SharedLoggerState` behind `get_logger`. It holds the level, format and sinks."""
    return _core


def configure_logging(
    *,
    level: str = "info",
    format: str = "json",
    outputs: Iterable[str] = ("default",),
    rotation: str | None = None,
) -> None:
    """Set up the log of the process according to etcd's --log-* flags.

    `rotation` is the JSON in --log-rotation-config-json if rotation is enabled, and otherwise None.
    If the log already has these settings, this does nothing, because several members in one process
    may have the same ones. Raises ValueError if a setting is invalid, and OSError if a file cannot
    be opened.
    """
    if format not in FORMATS:
        raise ValueError(f'unknown log format "{format}" (json or console)')
    settings = (level, format, tuple(outputs), rotation)
    if _core.settings == settings:
        return
    # If an application has redirected the log, it decides where the lines are written.
    if _core.is_redirected:
        set_log_level(level)
        return
    sinks = open_sinks(list(outputs) or ["default"], rotation)
    set_log_level(level)
    _core.format = format
    _core.replace_sinks(sinks)
    _core.settings = settings


def redirect_log(sink: LogSink | None) -> None:
    """Send all lines as JSON to an application's own sink, or to standard error again if it is
    None.

    While the log is redirected, `configure_logging` only sets the level.
    """
    _core.format = "json"
    _core.replace_sinks([sink or StdioLogSink(2)])
    _core.is_redirected = sink is not None


def open_sinks(outputs: list[str], rotation: str | None) -> list[LogSink]:
    """Open one sink for each output in --log-outputs. Raises the same errors as
    `configure_logging`."""
    settings = None if rotation is None else LogRotationConfig.parse(rotation)
    validate_log_outputs(outputs, rotated=settings is not None)
    return [_open_sink(output, settings) for output in sorted(set(outputs))]


def validate_log_outputs(outputs: list[str], *, rotated: bool) -> None:
    """Raise ValueError for combinations that etcd also refuses."""
    if len(outputs) > 1 and "default" in outputs:
        raise ValueError('multi logoutput for "default" is not supported yet')
    if len(outputs) > 1 and "systemd/journal" in outputs:
        raise ValueError("systemd/journal cannot be combined with other log outputs")
    streams = {"default", "stderr", "stdout", "systemd/journal"}
    files = [output for output in outputs if output not in streams]
    if rotated and len(files) != 1:
        raise ValueError("log rotation requires exactly one file path in --log-outputs")


def _open_sink(output: str, rotation: LogRotationConfig | None) -> LogSink:
    """Open the sink for one output in --log-outputs."""
    if output in ("default", "stderr"):
        return StdioLogSink(2)
    if output == "stdout":
        return StdioLogSink(1)
    if output == "systemd/journal":
        return JournaldLogSink()
    return FileLogSink(output) if rotation is None else RotatingFileSink(output, rotation)
