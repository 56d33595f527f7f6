"""Test that the watch checker accepts valid response streams and rejects corrupted ones."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.testing.history import Delete, Event, KeyValue, Put, Request, Revoke, Txn
from kvorum.testing.kv_model import KeyspaceState, apply_request, derive_watch_events
from kvorum.testing.watch_guarantees import (
    Response,
    Watch,
    check_watch,
    check_watches,
)

KEYS = [b"a", b"b", b"c"]


def generate_writes(rng: random.Random, count: int) -> dict[int, tuple[Event, ...]]:
    """Apply random puts, deletes and transactions to a few keys. Return the events per revision."""
    state, writes = KeyspaceState(), {}
    for number in range(count):
        key, other = rng.sample(KEYS, 2)
        request: Request = rng.choice(
            [
                Put(key, b"%d" % number, rng.choice([0, 7])),
                Put(key, b"%d" % number),
                Delete(b"a", b"\0"),
                Txn((), (Put(key, b"%d" % number), Put(other, b"%d" % number))),
                Revoke(7),
            ]
        )
        _, after, changed = apply_request(state, request)
        if changed:
            writes[after.revision] = derive_watch_events(state, after, changed)
        state = after
    return writes


def deliver_events(
    rng: random.Random, watch: Watch, writes: dict[int, tuple[Event, ...]], last_revision: int
) -> Watch:
    """Append the responses that a correct server would send, up to `last_revision`."""
    watch.responses.append(Response(watch.start and rng.randrange(1, 50), created=True))
    batch: list[Event] = []
    for revision in range(watch.start, last_revision + 1):
        events = [event for event in writes.get(revision, ()) if watch.matches_event(event)]
        batch += [event if watch.prev else event._replace(prev=None) for event in events]
        if batch and rng.random() < 0.6:
            watch.responses.append(Response(revision, tuple(batch)))
            batch = []
        if not batch and rng.random() < 0.1:
            watch.responses.append(Response(revision))
    if batch:
        watch.responses.append(Response(last_revision, tuple(batch)))
    return watch


def generate_valid_watch(seed: int) -> tuple[Watch, dict[int, tuple[Event, ...]], int]:
    rng = random.Random(seed)
    writes = generate_writes(rng, 60)
    key, end = rng.choice([(b"a", b""), (b"a", b"c"), (b"\0", b"\0")])
    watch = Watch(key, end, rng.randrange(1, 20), prev=rng.random() < 0.5)
    watch.puts, watch.deletes = rng.choice([(True, True), (True, False), (False, True)])
    return deliver_events(rng, watch, writes, max(writes)), writes, max(writes)


@settings(max_examples=100)
@given(seed=st.integers(0, 1_000_000))
def test_watch_with_all_events_passes(seed: int) -> None:
    watch, writes, last_revision = generate_valid_watch(seed)
    assert check_watch(watch, writes, until=last_revision) == []


@settings(max_examples=50)
@given(seed=st.integers(0, 1_000_000))
def test_resumed_watch_passes(seed: int) -> None:
    rng = random.Random(seed)
    writes = generate_writes(rng, 40)
    first = deliver_events(rng, Watch(b"a", b"\0", 1), writes, 20)
    second = Watch(b"a", b"\0", first.get_resume_revision(), resumes=first)
    deliver_events(rng, second, writes, max(writes))
    assert check_watches([first, second], writes) == []
    assert check_watch(second, writes, until=max(writes)) == []


# Functions that corrupt a valid watch. Each returns the guarantees that its change could violate.


def _find_event_responses(watch: Watch, min_events: int = 1) -> list[int]:
    return [i for i, r in enumerate(watch.responses) if len(r.events) >= min_events]


def drop_event(rng: random.Random, watch: Watch) -> set[str]:
    index = rng.choice(_find_event_responses(watch)[:-1])
    response = watch.responses[index]
    watch.responses[index] = replace(response, events=response.events[1:])
    return {"reliable", "bookmarkable"}


def drop_response(rng: random.Random, watch: Watch) -> set[str]:
    del watch.responses[rng.choice(_find_event_responses(watch)[:-1])]
    return {"reliable", "bookmarkable"}


def repeat_response(rng: random.Random, watch: Watch) -> set[str]:
    index = rng.choice(_find_event_responses(watch))
    watch.responses.append(watch.responses[index])
    return {"unique"}


def swap_responses(rng: random.Random, watch: Watch) -> set[str]:
    first, second = sorted(rng.sample(_find_event_responses(watch), 2))
    responses = watch.responses
    responses[first], responses[second] = responses[second], responses[first]
    return {"ordered"}


def split_revision(rng: random.Random, watch: Watch) -> set[str]:
    for index in _find_event_responses(watch, 2):
        events = watch.responses[index].events
        for cut in range(1, len(events)):
            if events[cut - 1].kv.mod == events[cut].kv.mod:
                revision = watch.responses[index].revision
                halves = [Response(revision, events[:cut]), Response(revision, events[cut:])]
                watch.responses[index : index + 1] = halves
                return {"atomic"}
    return set()


def insert_early_progress(rng: random.Random, watch: Watch) -> set[str]:
    index = rng.choice(_find_event_responses(watch))
    events = watch.responses[index].events
    watch.responses.insert(index, Response(events[-1].kv.mod))
    return {"bookmarkable"}


def _pick_event(rng: random.Random, watch: Watch) -> tuple[int, Event]:
    index = rng.choice(_find_event_responses(watch))
    return index, watch.responses[index].events[0]


def corrupt_value(rng: random.Random, watch: Watch) -> set[str]:
    index, event = _pick_event(rng, watch)
    corrupted = event._replace(kv=event.kv._replace(value=b"never written", version=1))
    events = (corrupted, *watch.responses[index].events[1:])
    watch.responses[index] = replace(watch.responses[index], events=events)
    return {"faithful"}


def flip_event_type(rng: random.Random, watch: Watch) -> set[str]:
    index, event = _pick_event(rng, watch)
    corrupted = event._replace(kind="put" if event.kind == "delete" else "delete")
    events = (corrupted, *watch.responses[index].events[1:])
    watch.responses[index] = replace(watch.responses[index], events=events)
    return {"faithful"}


def corrupt_prev_kv(rng: random.Random, watch: Watch) -> set[str]:
    if not watch.prev:
        return set()
    index, event = _pick_event(rng, watch)
    corrupted = event._replace(prev=KeyValue(event.kv.key, b"never written", 1, 1, 1))
    events = (corrupted, *watch.responses[index].events[1:])
    watch.responses[index] = replace(watch.responses[index], events=events)
    return {"faithful"}


def append_spurious_event(rng: random.Random, watch: Watch) -> set[str]:
    event = Event("put", KeyValue(watch.key, b"", 1000, 1000, 1))
    watch.responses.append(Response(1000, (event,)))
    return {"faithful"}


def truncate_responses(rng: random.Random, watch: Watch) -> set[str]:
    del watch.responses[_find_event_responses(watch)[-1] :]
    return {"reliable", "bookmarkable"}


MUTATORS = [
    drop_event,
    drop_response,
    repeat_response,
    swap_responses,
    split_revision,
    insert_early_progress,
    corrupt_value,
    flip_event_type,
    corrupt_prev_kv,
    append_spurious_event,
    truncate_responses,
]


@pytest.mark.parametrize("mutate", MUTATORS, ids=lambda mutate: mutate.__name__)
@settings(max_examples=40)
@given(seed=st.integers(0, 1_000_000))
@pytest.mark.slow
def test_mutated_watch_violates_expected_guarantee(mutate, seed: int) -> None:
    watch, writes, last_revision = generate_valid_watch(seed)
    if len(_find_event_responses(watch)) < 3:
        return
    expected = mutate(random.Random(seed), watch)
    if expected:
        violated = {
            violation.guarantee for violation in check_watch(watch, writes, until=last_revision)
        }
        assert violated & expected


# Handwritten cases


def make_put_event(revision: int, key: bytes = b"a") -> Event:
    return Event("put", KeyValue(key, b"v%d" % revision, revision, revision, 1))


WRITES = {n: (make_put_event(n),) for n in range(2, 8)}


def test_watch_without_start_revision_must_get_all_later_events() -> None:
    watch = Watch(b"a", responses=[Response(3, created=True), Response(4, (make_put_event(4),))])
    assert check_watch(watch, WRITES) == []
    late = Watch(b"a", responses=[Response(3, created=True), Response(5, (make_put_event(5),))])
    assert [v.guarantee for v in check_watch(late, WRITES)] == ["reliable"]


def test_resumed_watch_must_not_repeat_or_skip_events() -> None:
    first = Watch(
        b"a",
        start=2,
        responses=[Response(1, created=True), Response(3, (make_put_event(2), make_put_event(3)))],
    )
    overlapping = Watch(b"a", start=3, resumes=first, responses=[Response(3, (make_put_event(3),))])
    assert {v.guarantee for v in check_watch(overlapping, WRITES)} == {"resumable"}
    gap = Watch(b"a", start=5, resumes=first, responses=[Response(5, (make_put_event(5),))])
    assert {v.guarantee for v in check_watch(gap, WRITES)} == {"resumable"}


def test_progress_notification_advances_resume_revision() -> None:
    first = Watch(b"b", start=2, responses=[Response(1, created=True), Response(6)])
    assert first.get_resume_revision() == 7
    assert Watch(b"b", start=2).get_resume_revision() == 2


def test_fragments_count_as_one_response() -> None:
    writes = {2: (make_put_event(2, b"a"), make_put_event(2, b"b"))}
    fragments = [
        Response(2, (make_put_event(2, b"a"),), fragment=True),
        Response(2, (make_put_event(2, b"b"),)),
    ]
    assert check_watch(Watch(b"a", b"c", 2, responses=fragments), writes) == []
    fragments[0] = replace(fragments[0], fragment=False)
    violations = check_watch(Watch(b"a", b"c", 2, responses=fragments), writes)
    assert [v.guarantee for v in violations] == ["atomic"]


def test_canceled_watch_needs_no_further_events() -> None:
    canceled = Watch(b"a", start=2, responses=[Response(0, canceled=True, compacted=5)])
    assert check_watch(canceled, WRITES, until=7) == []


def test_unrequested_events_are_violations() -> None:
    watch = Watch(b"a", start=2, puts=False, responses=[Response(2, (make_put_event(2),))])
    assert "not requested" in str(check_watch(watch, WRITES)[0])
    early = Watch(b"a", start=4, responses=[Response(2, (make_put_event(3), make_put_event(4)))])
    assert "older than the start" in str(check_watch(early, WRITES)[0])
