"""Profiles of a running program: what they find, and the forms they come in."""

from __future__ import annotations

import gc
import gzip
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from kvorum.member.api.profiles import profile as profiles
from kvorum.member.api.profiles.cpu import watch
from kvorum.member.api.profiles.heap import count_objects
from kvorum.member.api.profiles.pprof import as_pprof
from kvorum.member.api.profiles.profile import OTHERS, Frame, Profile

MAIN, WORK, REST = Frame("main", "m.py", 3), Frame("<work>", "w.py", 7), Frame("rest")


@pytest.fixture
def made() -> Profile:
    profile = Profile("samples", "cpu", "nanoseconds", seconds=2.0, period=10_000_000)
    profile.add((MAIN, WORK), 3, 1_500_000_000)
    profile.add((MAIN,), 1, 500_000_000)
    profile.add((MAIN, WORK), 1, 1_000_000_000)
    return profile


@pytest.fixture
def busy() -> Iterator[threading.Event]:
    """A thread at work in `spin`, and one that waits in `rest`, until the event is set."""
    end = threading.Event()

    def spin() -> None:
        while not end.is_set():
            sum(range(100))

    def rest() -> None:
        end.wait()

    threads = [threading.Thread(target=work) for work in (spin, rest)]
    for thread in threads:
        thread.start()
    yield end
    end.set()
    for thread in threads:
        thread.join()


def test_processor_time_is_that_of_threads_at_work(busy: threading.Event) -> None:
    found = watch(0.3, threading.Event())
    total = sum(amount for _, amount in found.stacks.values())
    by_function: dict[str, int] = {}
    for stack, (_, amount) in found.stacks.items():
        for name in {frame.name.rpartition(".")[2] for frame in stack}:
            by_function[name] = by_function.get(name, 0) + amount
    assert by_function["spin"] > 0.8 * total > 0
    assert by_function.get("rest", 0) < 0.05 * total


def test_a_profile_ends_when_nobody_wants_it() -> None:
    stop = threading.Event()
    stop.set()
    assert watch(300.0, stop).seconds < 100


def test_memory_by_type(monkeypatch: pytest.MonkeyPatch) -> None:
    class Marker:
        def __init__(self, content: bytes) -> None:
            self.content = content

    shared = bytes(1_000_000)
    kept = [Marker(shared) for _ in range(500)]
    # Earlier tests may have left so many objects that only a sample would be counted.
    monkeypatch.setattr(gc, "get_objects", lambda generation: [] if generation else kept)
    found = {stack[-1].name.rpartition(".")[2]: v for stack, v in count_objects().stacks.items()}
    assert found["Marker"][0] == len(kept)
    assert 990_000 <= found["bytes"][1] < 1_010_000, "what is shared counts once"


def test_stacks_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(profiles, "MAX_STACKS", 2)
    profile = Profile("", "", "")
    for number in range(5):
        profile.add((Frame(str(number)),), 1, 10)
    assert profile.stacks[OTHERS] == [3, 30]
    assert len(profile.stacks) == 3


def test_the_form_for_programs(made: Profile) -> None:
    made.notes.append("half of it")
    read = _message().FromString(gzip.decompress(as_pprof(made)))
    texts = list(read.string_table)
    functions = {one.id: (texts[one.name], texts[one.filename]) for one in read.function}
    places = {one.id: functions[one.line[0].function_id] for one in read.location}
    assert [(texts[one.type], texts[one.unit]) for one in read.sample_type] == [
        ("samples", "count"),
        ("cpu", "nanoseconds"),
    ]
    assert [([places[at] for at in one.location_id], list(one.value)) for one in read.sample] == [
        ([("<work>", "w.py"), ("main", "m.py")], [4, 2_500_000_000]),
        ([("main", "m.py")], [1, 500_000_000]),
    ]
    assert (read.duration_nanos, read.period, texts[0]) == (2_000_000_000, 10_000_000, "")
    assert [texts[at] for at in read.comment] == ["half of it"]


FORMAT = {
    "ValueType": ["type:1", "unit:2"],
    "Sample": ["location_id:1*", "value:2*"],
    "Line": ["function_id:1", "line:2"],
    "Location": ["id:1", "line:4*Line"],
    "Function": ["id:1", "name:2", "system_name:3", "filename:4", "start_line:5"],
    "Profile": [
        "sample_type:1*ValueType",
        "sample:2*Sample",
        "location:4*Location",
        "function:5*Function",
        "string_table:6*str",
        "duration_nanos:10",
        "period:12",
        "comment:13*",
    ],
}
"""The part of pprof's profile.proto that is looked at. ``*`` is repeated; all else is an int64."""


def _message() -> Any:
    file = descriptor_pb2.FileDescriptorProto(name="p.proto", package="p", syntax="proto3")
    for name, fields in FORMAT.items():
        message = file.message_type.add(name=name)
        for text in fields:
            called, _, rest = text.partition(":")
            number, star, kind = rest.partition("*")
            field = message.field.add(name=called, number=int(number), label=3 if star else 1)
            field.type = {"": field.TYPE_INT64, "str": field.TYPE_STRING}.get(
                kind, field.TYPE_MESSAGE
            )
            if field.type == field.TYPE_MESSAGE:
                field.type_name = f".p.{kind}"
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)  # type: ignore[attr-defined]
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("p.Profile"))
