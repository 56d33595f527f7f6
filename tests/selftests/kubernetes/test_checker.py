"""The checker of ``make kubernetes`` accepts legal histories, and finds injected violations."""

from __future__ import annotations

import pytest

from tests.suites.kubernetes.checker import check_coverage, check_history
from tests.suites.kubernetes.history import (
    History,
    Listing,
    ObjectVersion,
    WatchEvent,
    WatchSession,
    Write,
)

OLD_A = ObjectVersion("a", 10, 0)
A = ObjectVersion("a", 20, 1)
B = ObjectVersion("b", 30, 2)
C = ObjectVersion("c", 50, 4)
BOOKMARK = WatchEvent("BOOKMARK", ObjectVersion("", 70, -1))


@pytest.fixture
def history() -> History:
    writes = [
        Write("ADDED", "a", "acknowledged", 10),
        Write("MODIFIED", "a", "acknowledged", 20),
        Write("ADDED", "b", "acknowledged", 30),
        Write("DELETED", "b", "acknowledged"),
        Write("ADDED", "c", "acknowledged", 50),
    ]
    events = [
        WatchEvent("ADDED", OLD_A),
        WatchEvent("MODIFIED", A),
        WatchEvent("ADDED", B),
        WatchEvent("DELETED", B._replace(revision=40)),
        WatchEvent("ADDED", C),
        BOOKMARK,
    ]
    listings = [Listing(1, [], 0), Listing(35, [A, B], 3), Listing(70, [A, C], 5, pages=2)]
    return History(writes, listings, [WatchSession(listings[0], events)])


def assert_problem(history: History, text: str) -> None:
    assert text in "\n".join(check_history(history))


def test_correct_history_passes(history):
    assert [*check_history(history), *check_coverage(history)] == []


def test_empty_history_proves_nothing():
    assert list(check_coverage(History()))


@pytest.mark.parametrize("index", range(5))
def test_dropped_event(history, index):
    del history.sessions[0].events[index]
    assert check_history(history)[0].startswith("missing event")


@pytest.mark.parametrize(
    ("index", "event", "problem"),
    [
        (2, WatchEvent("MODIFIED", A), "repeated or late"),
        (4, BOOKMARK, "repeated or late"),
        (5, WatchEvent("ADDED", C._replace(revision=60)), "contradicts"),
        (5, WatchEvent("DELETED", C._replace(revision=60)), "without a write"),
        (5, WatchEvent("MODIFIED", OLD_A._replace(revision=60)), "without a write"),
    ],
)
def test_extra_event(history, index, event, problem):
    history.sessions[0].events.insert(index, event)
    assert_problem(history, problem)


@pytest.mark.parametrize(
    ("listing", "problem"),
    [
        (Listing(70, [A], 5), "lost write: c"),
        (Listing(70, [OLD_A, C], 5), "lost write: a"),
        (Listing(30, [A], 3), "lost write: b"),
        (Listing(70, [A, B, C], 5), "lost deletion"),
        (Listing(70, [A, A, C], 5), "repeats"),
        (Listing(20, [A], 3), "stale list"),
        (Listing(20, [A, B], 2), "unexpected"),
    ],
)
def test_wrong_list_is_found_without_a_watch(history, listing, problem):
    assert_problem(History(history.writes, [listing]), problem)


@pytest.mark.parametrize("listed", [False, True])
@pytest.mark.parametrize("watched", [False, True])
@pytest.mark.parametrize("change", ["MODIFIED", "DELETED"])
def test_lists_and_watches_must_agree_on_an_unknown_outcome(history, change, watched, listed):
    history.writes.append(Write(change, "c", "unknown"))
    version = ObjectVersion("c", 60, 5 if change == "MODIFIED" else 4)
    if watched:
        history.sessions[0].events.insert(-1, WatchEvent(change, version))
    if listed:
        history.listings[-1] = Listing(70, [A, version] if change == "MODIFIED" else [A], 6)
    assert bool(check_history(history)) == (watched != listed)


def test_relist_excuses_only_the_events_after_the_last_one_received(history):
    del history.sessions[0].events[3:]
    history.sessions.append(WatchSession(history.listings[-1]))
    assert check_history(history) == []
    assert list(check_coverage(history)) == ["watches covered only 3 of 5 acknowledged writes"]
    del history.sessions[0].events[1]
    assert_problem(history, "missing event: MODIFIED a")


def test_gone_without_a_compaction(history):
    history.sessions[0].expired_early = True
    assert_problem(history, "not compacted")


def test_rejected_write(history):
    history.writes.append(Write("MODIFIED", "c", "rejected", error="status 404"))
    assert_problem(history, "rejected write")
