"""Tests for CPU and heap profiling, and for the pprof output format."""

from __future__ import annotations

import gc
import gzip
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from kvorum._member.api.profiles import profile_data as profiles
from kvorum._member.api.profiles.cpu import record_cpu_profile
from kvorum._member.api.profiles.heap import record_heap_profile
from kvorum._member.api.profiles.pprof import encode_pprof
from kvorum._member.api.profiles.profile_data import OVERFLOW_STACK, Profile, StackFrame

MAIN_FRAME, WORK_FRAME, IDLE_FRAME = (
    StackFrame("main", "m.py", 3),
    StackFrame("<work>", "w.py", 7),
    StackFrame("rest"),
)


@pytest.fixture
def sample_profile() -> Profile:
    profile = Profile("samples", "cpu", "nanoseconds", seconds=2.0, period=10_000_000)
    profile.add((MAIN_FRAME, WORK_FRAME), 3, 1_500_000_000)
    profile.add((MAIN_FRAME,), 1, 500_000_000)
    profile.add((MAIN_FRAME, WORK_FRAME), 1, 1_000_000_000)
    return profile


@pytest.fixture
def busy_and_idle_threads() -> Iterator[threading.Event]:
    """Run one thread in `burn_cpu` and one in `wait_for_stop` until the event is set."""
    stop = threading.Event()

    def burn_cpu() -> None:
        while not stop.is_set():
            sum(range(100))

    def wait_for_stop() -> None:
        stop.wait()

    threads = [threading.Thread(target=target) for target in (burn_cpu, wait_for_stop)]
    for thread in threads:
        thread.start()
    yield stop
    stop.set()
    for thread in threads:
        thread.join()


def test_cpu_time_is_attributed_to_busy_threads(busy_and_idle_threads: threading.Event) -> None:
    profile = record_cpu_profile(0.3, threading.Event())
    total = sum(amount for _, amount in profile.stacks.values())
    by_function: dict[str, int] = {}
    for stack, (_, amount) in profile.stacks.items():
        for name in {frame.name.rpartition(".")[2] for frame in stack}:
            by_function[name] = by_function.get(name, 0) + amount
    assert by_function["burn_cpu"] > 0.8 * total > 0
    assert by_function.get("wait_for_stop", 0) < 0.05 * total


def test_cpu_profile_stops_when_canceled() -> None:
    stop = threading.Event()
    stop.set()
    assert record_cpu_profile(300.0, stop).seconds < 100


def test_heap_profile_groups_memory_by_type(monkeypatch: pytest.MonkeyPatch) -> None:
    class Marker:
        def __init__(self, content: bytes) -> None:
            self.content = content

    shared = bytes(1_000_000)
    markers = [Marker(shared) for _ in range(500)]
    # Hide the objects left over from earlier tests. If there are too many objects, the profiler
    # counts only a sample of them.
    monkeypatch.setattr(gc, "get_objects", lambda generation: [] if generation else markers)
    by_type = {
        stack[-1].name.rpartition(".")[2]: v for stack, v in record_heap_profile().stacks.items()
    }
    assert by_type["Marker"][0] == len(markers)
    assert 990_000 <= by_type["bytes"][1] < 1_010_000, "shared objects must be counted once"


def test_stacks_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(profiles, "MAX_STACKS", 2)
    profile = Profile("", "", "")
    for number in range(5):
        profile.add((StackFrame(str(number)),), 1, 10)
    assert profile.stacks[OVERFLOW_STACK] == [3, 30]
    assert len(profile.stacks) == 3


def test_profile_is_encoded_as_pprof(sample_profile: Profile) -> None:
    sample_profile.comments.append("half of it")
    decoded = _build_profile_message_class().FromString(
        gzip.decompress(encode_pprof(sample_profile))
    )
    strings = list(decoded.string_table)
    functions = {
        function.id: (strings[function.name], strings[function.filename])
        for function in decoded.function
    }
    locations = {
        location.id: functions[location.line[0].function_id] for location in decoded.location
    }
    assert [
        (strings[value_type.type], strings[value_type.unit]) for value_type in decoded.sample_type
    ] == [
        ("samples", "count"),
        ("cpu", "nanoseconds"),
    ]
    assert [
        ([locations[index] for index in sample.location_id], list(sample.value))
        for sample in decoded.sample
    ] == [
        ([("<work>", "w.py"), ("main", "m.py")], [4, 2_500_000_000]),
        ([("main", "m.py")], [1, 500_000_000]),
    ]
    assert (decoded.duration_nanos, decoded.period, strings[0]) == (2_000_000_000, 10_000_000, "")
    assert [strings[index] for index in decoded.comment] == ["half of it"]


PPROF_SCHEMA = {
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
"""The subset of pprof's profile.proto that the tests read.

``*`` marks a repeated field. Fields without a type are int64.
"""


def _build_profile_message_class() -> Any:
    file = descriptor_pb2.FileDescriptorProto(name="p.proto", package="p", syntax="proto3")
    for name, fields in PPROF_SCHEMA.items():
        message = file.message_type.add(name=name)
        for text in fields:
            field_name, _, spec = text.partition(":")
            number, star, type_name = spec.partition("*")
            field = message.field.add(name=field_name, number=int(number), label=3 if star else 1)
            field.type = {"": field.TYPE_INT64, "str": field.TYPE_STRING}.get(
                type_name, field.TYPE_MESSAGE
            )
            if field.type == field.TYPE_MESSAGE:
                field.type_name = f".p.{type_name}"
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("p.Profile"))
