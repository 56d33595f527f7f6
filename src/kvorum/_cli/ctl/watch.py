"""``watch``, which prints changes to keys as they happen, or runs a command for each."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from typing import TYPE_CHECKING, Any, Final

from kvorum._cli.ctl.async_helpers import (
    ClusterConnections,
    run_subprocess,
    run_with_connections,
)
from kvorum._cli.ctl.connection import encode_arg
from kvorum._cli.ctl.error_messages import format_error
from kvorum._cli.ctl.printer import (
    check_output_format,
    format_key_values,
    print_json,
    print_stderr,
    to_go_json_dict,
    write_stdout,
)
from kvorum._cli.ctl.tokenizer import split_words
from kvorum._cli.framework.argparser import Invocation, parse_command_line
from kvorum._cli.framework.errors import (
    EXIT_BAD_ARGS,
    EXIT_BAD_INPUT,
    EXIT_INTERRUPTED,
    CommandError,
    UsageError,
)
from kvorum._cli.framework.go_format import decode_lossless
from kvorum._common.gocompat.text_format import quote
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.errors import Compacted, Error

if TYPE_CHECKING:
    from kvorum.client.namespace import RequestRange

_EVENT_TYPES: Final = ("PUT", "DELETE")
_ZERO_KEY: Final = b"\0"


def run_watch(invocation: Invocation) -> int:
    check_output_format(invocation)
    if invocation["interactive"]:
        return run_with_connections(
            invocation, lambda connections: _run_interactive_watch(invocation, connections)
        )
    options = WatchOptions(invocation)
    return run_with_connections(
        invocation,
        lambda connections: _print_watch_stream(
            invocation, options.create_stream(connections), options
        ),
    )


class WatchOptions:
    """The parameters of a watch. ``command`` is the part after ``--``, which runs for each
    change."""

    def __init__(self, invocation: Invocation) -> None:
        split = len(invocation.args) - max(invocation.trailing_count, 0)
        words, self.command = invocation.args[:split], invocation.args[split:]
        env_key = os.environ.get("ETCDCTL_WATCH_KEY", "")
        # As in etcdctl, it is an error if both a variable and the command line specify a key.
        if words and env_key:
            raise CommandError(
                "bad number of arguments (found conflicting environment key)", EXIT_BAD_ARGS
            )
        if env_key:
            end = os.environ.get("ETCDCTL_WATCH_RANGE_END", "")
            words = [env_key, end] if end else [env_key]
        if not words:
            raise CommandError("bad number of arguments", EXIT_BAD_ARGS)
        self.key_range = _parse_watch_range(words, prefix=invocation["prefix"])
        self.start_revision: int = invocation["rev"]
        self.with_previous: bool = invocation["prev-kv"]
        self.with_progress: bool = invocation["progress-notify"]

    def create_stream(self, connections: ClusterConnections) -> WatchStream:
        # This is etcd's error; the client would not send such a request.
        if self.start_revision < 0:
            raise _report_watch_canceled(
                Compacted("etcdserver: mvcc: required revision has been compacted")
            )
        after = self.start_revision - 1 if self.start_revision else None
        return WatchStream(
            connections.transport,
            connections.view,
            self.key_range,
            after=after,
            previous=self.with_previous,
        )


def _parse_watch_range(words: list[str], *, prefix: bool) -> RequestRange:
    key = encode_arg(words[0])
    if prefix:
        if len(words) > 1:
            raise CommandError("`range_end` and `--prefix` are mutually exclusive", EXIT_BAD_ARGS)
        return key or _ZERO_KEY, get_prefix_range_end(key)
    return key or _ZERO_KEY, encode_arg(words[1]) if len(words) > 1 else b""


async def _print_watch_stream(
    invocation: Invocation, stream: WatchStream, options: WatchOptions
) -> int:
    """Print the responses to a watch until it ends. The client resumes it after an outage."""
    responses: list[pb.WatchResponse] = []
    stream.on_response = responses.append
    try:
        while True:
            # Progress notifications are only shown on request.
            await stream.read()
            for response in responses:
                if response.events or options.with_progress or response.watch_id < 0:
                    _print_watch_response(invocation, response)
                    await _run_command_per_event(options.command, response)
            responses.clear()
    except Error as error:
        for response in responses:
            response.ClearField("created")
            response.ClearField("cancel_reason")
            _print_watch_response(invocation, response)
        raise _report_watch_canceled(error) from None


def _report_watch_canceled(error: Error) -> CommandError:
    message = error.message if isinstance(error, Compacted) else format_error(error)
    print_stderr(f"watch was canceled ({message})")
    return CommandError("watch is canceled by the server", EXIT_INTERRUPTED)


def _print_watch_response(invocation: Invocation, response: pb.WatchResponse) -> None:
    output_format = invocation["write-out"]
    # etcdctl prints this line in each format, followed by the response.
    if not response.events and not response.canceled:
        write_stdout(f"progress notify: {response.header.revision}\n")
    if output_format == "json":
        print_json(_watch_response_to_dict(response))
    elif output_format == "protobuf":
        # etcdctl prints its client's version of a response, which does not contain the watch's ID.
        response.ClearField("watch_id")
        write_stdout(response.SerializeToString())
    elif output_format == "fields":
        from kvorum._cli.ctl.fields_format import format_as_fields

        write_stdout(format_as_fields(response, is_hex=invocation["hex"]))
    else:
        write_stdout(
            b"".join(_format_watch_event(event, invocation["hex"]) for event in response.events)
        )
    sys.stdout.flush()


def _watch_response_to_dict(response: pb.WatchResponse) -> dict[str, Any]:
    return {
        "Header": to_go_json_dict(response.header),
        "Events": list(map(to_go_json_dict, response.events)) or None,
        "CompactRevision": response.compact_revision,
        "Canceled": response.canceled,
        "Created": response.created,
        "CancelReason": response.cancel_reason,
    }


def _format_watch_event(event: Any, is_hex: bool) -> bytes:
    previous = [event.prev_kv] if event.HasField("prev_kv") else []
    return b"%s\n%s" % (
        _EVENT_TYPES[event.type].encode(),
        format_key_values([*previous, event.kv], is_hex=is_hex),
    )


async def _run_command_per_event(command: list[str], response: pb.WatchResponse) -> None:
    """Run a command for each change. Its environment variables describe the change."""
    if not command:
        return
    for event in response.events:
        environ = {
            "ETCD_WATCH_REVISION": str(response.header.revision),
            "ETCD_WATCH_EVENT_TYPE": quote(_EVENT_TYPES[event.type]),
            "ETCD_WATCH_KEY": quote(decode_lossless(event.kv.key)),
            "ETCD_WATCH_VALUE": quote(decode_lossless(event.kv.value)),
        }
        code = await run_subprocess(command, environ)
        if code:
            quoted = " ".join(map(quote, command))
            raise CommandError(f"command [{quoted}] error (exit status {code})")


# --- interactive watches ---------------- -------------------------------------------------------


async def _run_interactive_watch(invocation: Invocation, connections: ClusterConnections) -> int:
    """Start a watch for each line of standard input. Stop when one of them or the input ends."""
    lines = _start_stdin_reader()
    watches: dict[asyncio.Future[Any], WatchStream] = {}
    line = asyncio.ensure_future(lines.get())
    try:
        while True:
            await asyncio.wait({line, *watches}, return_when=asyncio.FIRST_COMPLETED)
            for done in [task for task in watches if task.done()]:
                done.result()
            if line.done():
                await _handle_interactive_line(invocation, connections, line.result(), watches)
                line = asyncio.ensure_future(lines.get())
    finally:
        for task in (line, *watches):
            task.cancel()
        await asyncio.gather(line, *watches, return_exceptions=True)


async def _handle_interactive_line(
    invocation: Invocation,
    connections: ClusterConnections,
    line: str | None,
    watches: dict[asyncio.Future[Any], WatchStream],
) -> None:
    if line is None:
        raise CommandError("error reading watch request line: EOF", EXIT_BAD_INPUT)
    words = split_words(line)
    if words == ["progress"]:
        for stream in watches.values():
            await stream.request_progress()
        return
    if len(words) < 2 or words[0] != "watch":
        print_stderr(f"Invalid command {line.strip()} (only support watch and progress)")
        return
    options = _parse_watch_command(invocation, words)
    stream = options.create_stream(connections)
    watches[asyncio.ensure_future(_print_watch_stream(invocation, stream, options))] = stream
    # Wait for the start, so that "progress" in the next line includes this watch.
    await stream.start()


def _parse_watch_command(invocation: Invocation, words: list[str]) -> WatchOptions:
    try:
        return WatchOptions(parse_command_line(invocation.path[0], words))
    except UsageError as error:
        raise CommandError(str(error), EXIT_BAD_ARGS) from None


def _start_stdin_reader() -> asyncio.Queue[str | None]:
    """Return a queue with the lines of standard input as they arrive, followed by None. A thread
    reads them, because an event loop cannot wait for files. It may still be blocked in a read when
    the program exits."""
    lines: asyncio.Queue[str | None] = asyncio.Queue()
    loop = asyncio.get_running_loop()

    def read_stdin() -> None:
        partial_line = b""
        while data := os.read(sys.stdin.fileno(), 1 << 16):
            *complete_lines, partial_line = (partial_line + data).split(b"\n")
            for line in complete_lines:
                loop.call_soon_threadsafe(lines.put_nowait, os.fsdecode(line))
        loop.call_soon_threadsafe(lines.put_nowait, None)

    threading.Thread(target=read_stdin, daemon=True).start()
    return lines
