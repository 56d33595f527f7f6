"""Stories of calls: what the client sends, and every frame that comes back."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvorum.common.errors import Code, EmptyKey
from kvorum.common.h2.core import frames
from kvorum.common.h2.core.frames import ConnectionFault, SettingsParameter
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.server.call import Call, ObservedCall
from kvorum.common.h2.server.method import MAX_VERSIONS, Method, Tally
from tests.integration.common.h2.h2wire import OK_HEAD, OK_TAIL, Wire, answer, failure, grpc

NOW, HOLD, STREAM = "/t.S/Now", "/t.S/Hold", "/t.S/Stream"


def test_a_connection_begins_with_settings_and_a_window() -> None:
    wire = Wire(greet=False)
    assert wire.send(frames.PREFACE + frames.settings({})) == [
        "SETTINGS 0 MAX_FRAME_SIZE=16384 INITIAL_WINDOW_SIZE=1048576 MAX_HEADER_LIST_SIZE=65536",
        f"WINDOW_UPDATE 0 +{16 * 1024 * 1024 - 65535}",
        "SETTINGS 0 ACK",
    ]


def test_a_unary_call() -> None:
    wire = Wire()
    assert wire.send(wire.request(1, b"hello")) == [
        "HEADERS 1 :status=200 content-type=application/grpc",
        "DATA 1 '\\x00\\x00\\x00\\x00\\x05hello'",
        "HEADERS 1 END grpc-status=0",
    ]


def test_an_answer_given_later_wakes_the_connection_once() -> None:
    wire = Wire()
    assert wire.send(wire.request(1, path=HOLD) + wire.request(3, path=HOLD)) == []
    for call in wire.calls:
        call.reply(b"later")
    assert wire.woken == 1
    assert wire.flush() == [*answer(1, b"later"), *answer(3, b"later")]


def test_a_server_stream() -> None:
    wire = Wire()
    assert wire.send(wire.request(1, b"go", STREAM)) == []
    assert wire.seen == ["message b'go'", "end"]
    call = wire.calls[0]
    call.send(b"one")
    call.send(b"two")
    assert wire.flush() == [
        OK_HEAD.format(1),
        f"DATA 1 {grpc(b'one')!r}".replace(" b", " "),
        f"DATA 1 {grpc(b'two')!r}".replace(" b", " "),
    ]
    call.finish()
    assert wire.flush() == [OK_TAIL.format(1)]


def test_a_client_stream() -> None:
    wire = Wire()
    wire.send(wire.head(1, STREAM))
    wire.send(wire.data(1, grpc(b"a") + grpc(b"b") + grpc(b"long one")[:6]))
    assert wire.seen == ["message b'a'", "message b'b'"]
    wire.send(wire.data(1, grpc(b"long one")[6:]))
    wire.send(wire.data(1, b"", end=True))
    assert wire.seen[2:] == ["message b'long one'", "end"]
    wire.calls[0].reply(b"sum")
    assert wire.flush() == answer(1, b"sum")


def test_a_call_that_ended_ignores_what_its_handler_still_does() -> None:
    wire = Wire()
    wire.send(wire.request(1, path=HOLD))
    call = wire.calls[0]
    call.fail(5, "no")
    wire.flush()
    call.reply(b"x")
    call.send(b"x")
    call.finish()
    call.fail(5, "again")
    call.start()
    assert wire.flush() == []
    assert call.done


# --- ends ----------------------------------------------------------------------------------------


def test_a_cancelled_call_tells_its_handler() -> None:
    wire = Wire()
    wire.send(wire.head(1, STREAM) + wire.request(3, path=HOLD))
    wire.calls[1].on_cancel = lambda: wire.seen.append("unary cancelled")
    assert wire.send(frames.rst_stream(1, 8) + frames.rst_stream(3, 8)) == []
    assert wire.seen == ["cancel", "unary cancelled"]
    assert [call.done for call in wire.calls] == [True, True]
    wire.calls[1].reply(b"late")
    assert wire.flush() == []
    methods = wire.conn.service.methods
    assert methods[HOLD].handled[Code.CANCELLED] == 1
    assert methods[STREAM].handled[Code.CANCELLED] == 1


def test_a_lost_connection_cancels_its_calls() -> None:
    wire = Wire()
    wire.send(wire.head(1, STREAM) + wire.data(1, grpc(b"abc")[:4]))
    wire.conn.lost()
    assert wire.seen == ["cancel"]
    assert wire.conn.recv_backlog == 0
    wire.calls[0].send(b"x")
    assert wire.flush() == []


def test_a_connection_error_cancels_its_calls_and_keeps_what_was_answered() -> None:
    wire = Wire()
    wire.send(wire.head(1, STREAM))
    lines = wire.send(wire.request(3) + frames.window_update(0, 0))
    assert lines == [
        *answer(3, b"hello"),
        "GOAWAY 0 last=3 PROTOCOL_ERROR WINDOW_UPDATE with an increment of 0",
    ]
    assert wire.seen == ["cancel"]
    assert isinstance(wire.conn.fault, ConnectionFault)


def test_deadlines() -> None:
    wire = Wire()
    wire.send(wire.request(1, path=HOLD))
    head = wire.head(3, HOLD, ("grpc-timeout", "100m"))
    wire.send(head + wire.data(3, grpc(b"x"), end=True))
    head = wire.head(5, STREAM, ("grpc-timeout", "2S"))
    wire.send(head + wire.data(5, grpc(b"x")))
    unary, stream = wire.calls[1], wire.calls[2]
    unary.on_cancel = lambda: wire.seen.append("unary cancelled")
    assert wire.tick(0.09) == []
    assert wire.tick(0.02) == [failure(3, 4, "context deadline exceeded")]
    stream.send(b"y")
    wire.flush()
    assert wire.tick(2.0) == [
        "HEADERS 5 END grpc-status=4 grpc-message=context deadline exceeded",
        "RST_STREAM 5 NO_ERROR",
    ]
    assert wire.seen == ["message b'x'", "unary cancelled", "cancel"]
    assert not wire.calls[0].done
    assert list(wire.conn.streams) == [1]


def test_a_call_that_ends_leaves_nothing_with_the_deadlines() -> None:
    wire = Wire()
    timeout = ("grpc-timeout", "10S")
    for sid in range(1, 201, 2):
        wire.send(wire.head(sid, NOW, timeout) + wire.data(sid, grpc(b""), end=True))
    assert sum(len(slot) for slot in wire.deadlines._slots.values()) == 0
    assert len(wire.deadlines._slots) == 1


def test_handlers_that_raise() -> None:
    def broken(call: Call, message: bytes) -> None:
        raise KeyError("secret")

    def refusing(call: Call, message: bytes) -> None:
        raise EmptyKey

    def broken_stream(call: Call) -> None:
        raise KeyError("secret")

    wire = Wire(
        {
            "/t.S/Now": Method(broken),
            "/t.S/Hold": Method(refusing),
            "/t.S/Stream": Method(broken_stream, streaming=True),
        }
    )
    internal = "internal error: KeyError"
    assert wire.send(wire.request(1)) == [failure(1, 13, internal)]
    empty = "etcdserver: key is not provided"
    assert wire.send(wire.request(3, path=HOLD)) == [failure(3, 3, empty)]
    assert wire.send(wire.request(5, path=STREAM))[0] == failure(5, 13, internal)
    raw = wire.request(7)
    assert wire.send(raw[:-1]) + wire.send(raw[-1:]) == [failure(7, 13, internal)]
    assert [type(report) for report in wire.reports] == [KeyError] * 3


@pytest.mark.parametrize("event", ["on_message", "on_end", "on_cancel", "on_writable"])
def test_a_callback_that_raises_ends_its_call_alone(event: str) -> None:
    def broken(*args: bytes) -> None:
        raise KeyError("secret")

    wire = Wire()
    wire.send(frames.settings({SettingsParameter.INITIAL_WINDOW_SIZE: 40_000}))
    wire.send(wire.head(1, STREAM))
    setattr(wire.calls[0], event, broken)
    lines = wire.send(wire.data(1, grpc(b"x"), end=event == "on_end"))
    if event == "on_writable":
        wire.calls[0].send(b"y" * 80_000)
        lines = wire.send(frames.window_update(1, 30_000) + frames.window_update(0, 30_000))
        lines += wire.send(frames.window_update(1, 30_000))
    if event == "on_cancel":
        assert wire.send(frames.rst_stream(1, 8)) == []
    else:
        assert any("grpc-status=13" in line for line in lines)
    assert [type(report) for report in wire.reports] == [KeyError]
    assert wire.send(wire.request(3)) == answer(3, b"hello")


def test_a_head_may_come_in_several_frames() -> None:
    wire = Wire()
    block = wire.block()
    lines = wire.raw(frames.HEADERS, 0, 1, block[:5])
    lines += wire.raw(frames.CONTINUATION, 0, 1, block[5:9])
    lines += wire.raw(frames.CONTINUATION, frames.END_HEADERS, 1, block[9:])
    assert lines == []
    assert wire.send(wire.data(1, grpc(b"x"), end=True)) == answer(1, b"x")


def test_trailers_may_end_a_request() -> None:
    wire = Wire()
    wire.send(wire.head(1, STREAM) + wire.data(1, grpc(b"x")))
    trailers = wire.encoder.encode([("x-checksum", "1")])
    assert wire.raw(frames.HEADERS, 5, 1, trailers) == []
    assert wire.seen == ["message b'x'", "end"]
    assert wire.send(wire.head(3) + wire.data(3, grpc(b"x"))) == []
    assert wire.raw(frames.HEADERS, 5, 3, trailers) == answer(3, b"x")


def test_a_client_stream_may_be_answered_before_its_end() -> None:
    wire = Wire()
    wire.send(wire.head(1, STREAM) + wire.data(1, grpc(b"x")))
    wire.calls[0].reply(b"enough")
    assert wire.flush() == [*answer(1, b"enough"), "RST_STREAM 1 NO_ERROR"]


def test_heads_without_end_are_learnt_anew() -> None:
    """More different heads than the service remembers."""
    wire = Wire({"/t.S/Now": Method(lambda call, message: call.reply(message))})
    for number in range(1100):
        sid = 2 * number + 1
        lines = wire.send(
            wire.head(sid, NOW, ("x-n", str(number))) + wire.data(sid, grpc(b""), end=True)
        )
        assert lines == answer(sid, b"")
    assert len(wire.conn.service._heads) <= 1024


def test_a_window_smaller_than_a_frame_turns_the_short_path_off() -> None:
    wire = Wire(limits=Limits(stream_window=10_000))
    assert not wire.conn.short
    assert wire.send(wire.request(1)) == answer(1, b"hello")
    assert wire.send(wire.head(3) + wire.data(3, grpc(b"x" * 12_000), end=True)) == [
        "RST_STREAM 3 FLOW_CONTROL_ERROR"
    ]


def test_metadata() -> None:
    wire = Wire()
    more = [("token", "abc"), ("x-bin", "AAEC/w"), ("x-bin", "YQ=="), ("grpc-timeout", "5S")]
    wire.send(wire.head(1, HOLD, *more) + wire.data(1, grpc(b""), end=True))
    assert wire.calls[0].metadata == [
        (":authority", "here:1"),
        ("content-type", "application/grpc"),
        ("token", "abc"),
        ("x-bin", "\x00\x01\x02\xff"),
        ("x-bin", "a"),
    ]
    assert wire.calls[0].path == HOLD


def test_counters() -> None:
    wire = Wire()
    for sid in (1, 3):
        wire.send(wire.request(sid))
    raw = wire.request(5)
    wire.send(raw[:20])
    wire.send(raw[20:])
    wire.send(wire.head(7, end=True))
    method = wire.conn.service.methods[NOW]
    assert (method.started, method.received, method.sent) == (4, 3, 3)
    assert {code: n for code, n in enumerate(method.handled) if n} == {0: 3, 13: 1}
    assert repr(method) == "<Method unary started=4 handled=4>"


def test_calls_are_counted_by_what_clients_say_of_their_version() -> None:
    wire = Wire()
    method = wire.conn.service.methods[NOW]
    heads = [
        (),
        (("client-api-version", "3.7.1"),),
        (("client-api-version", "3.7.1"), ("grpc-timeout", "5S")),
    ]
    for sid, more in zip((1, 3, 5), heads, strict=True):
        wire.send(wire.head(sid, NOW, *more) + wire.data(sid, grpc(b""), end=True))
    assert {name: tally.started for name, tally in method.versions.items()} == {
        "unknown": 1,
        "3.7.1": 2,
    }
    for number in range(MAX_VERSIONS + 9):
        method.tally(str(number)).started += 1
    assert len(method.versions) == MAX_VERSIONS + 1
    assert method.versions["other"].started == 11


def test_a_watched_method_learns_of_each_end() -> None:
    wire = Wire()
    ended: list[str] = []
    for path in (NOW, HOLD, STREAM):
        wire.conn.service.methods[path].watch = lambda call: lambda: ended.append(call.path)
    assert wire.send(wire.request(1)) == answer(1, b"hello")
    assert ended == [NOW]
    wire.send(wire.request(3, path=HOLD) + wire.head(5, STREAM))
    assert ended == [NOW]
    wire.raw(frames.RST_STREAM, sid=3, payload=bytes(4))
    wire.calls[1].fail(5, "no")
    wire.calls[1].fail(5, "no")
    assert ended == [NOW, HOLD, STREAM]


@pytest.mark.parametrize("short", [True, False])
def test_a_sampled_call_is_answered_like_the_others_between(short: bool) -> None:
    wire = Wire()
    assert wire.conn.short
    wire.conn.short = short
    seen: list[tuple[int, bytes, int, int, int]] = []

    def note(call: ObservedCall) -> None:
        seen.append((call.sid, call.asked, call.received, call.sent, call.code))

    def sample(call: Call, tally: Tally) -> Callable[[ObservedCall], None]:
        tally.due = tally.started + 2  # every other one
        return note

    for path in (NOW, HOLD):
        wire.conn.service.methods[path].sample = sample
    for sid in (1, 3, 5, 7):
        message = b"%d" % sid * 2000
        assert wire.send(wire.request(sid, message)) == answer(sid, message)
    assert seen == [(sid, b"%d" % sid * 1024, 2000, 2000, 0) for sid in (1, 5)]
    wire.send(wire.request(9, b"a", path=HOLD) + wire.request(11, b"b", path=HOLD))
    for call in wire.calls:
        call.fail(5, "no")
    assert seen[2:] == [(9, b"a", 1, 0, 5)]
