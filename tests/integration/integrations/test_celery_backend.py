"""Test the result backend without a worker: sizes, space, outages, expiry and callbacks."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from queue import SimpleQueue
from random import Random
from threading import Thread
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery, group
from celery.exceptions import ImproperlyConfigured
from celery.exceptions import TimeoutError as ResultTimeoutError
from kombu.exceptions import EncodeError

from kvorum import Client, OutcomeUnknown, QuotaExceeded, Unavailable
from kvorum._toolkit import large_values
from kvorum.client.operations import transactions
from kvorum.integrations.celery import accepted_work, configure
from kvorum.integrations.celery.store import get_shared_client
from kvorum.testing import Factory
from tests.harness.free_ports import free_port
from tests.harness.member_process import MemberProcess
from tests.harness.polling import HANG_SECONDS, wait_for

LARGE = 1_700_000


@contextmanager
def open_app(url: str, **settings: object) -> Iterator[Celery]:
    with Celery("tasks", set_as_current=False) as app:
        configure(app, url)
        app.conf.update(settings)
        with closing(get_shared_client(app)):
            yield app


@pytest.fixture
def app(shared_server_kvorum: MemberProcess) -> Iterator[Celery]:
    with open_app(f"etcd://{shared_server_kvorum.endpoint}/{uuid4()}/?timeout=30") as app:
        yield app


def act_as_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accepted_work, "_worker_pid", os.getpid())


def finish_part(app: Celery, index: int, result: object, state: str = "SUCCESS") -> None:
    callback = app.signature("callback", task_id="callback")
    part = SimpleNamespace(id=str(index), group="chord", group_index=index, chord=callback)
    app.backend.on_chord_part_return(part, state, result)


# --- expiry -------------------------------------------------------------------------------------


@pytest.mark.realtime
@pytest.mark.parametrize("value", ["3600", " 3600\n", "3599.5", 3600.0, timedelta(hours=1)])
def test_expiry_can_be_text_or_a_timedelta(app: Celery, value: object) -> None:
    app.conf.result_expires = value
    app.backend.mark_as_done("a", 3)
    assert (app.backend.expires, app.AsyncResult("a").get(HANG_SECONDS)) == (3600, 3)
    assert get_shared_client(app).get("results/a").lease


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("value", "expires"), [(None, False), (0, False), ("0", False), (timedelta.max, True)]
)
def test_results_can_be_kept_forever(app: Celery, value: object, expires: bool) -> None:
    app.conf.result_expires = value
    app.backend.mark_as_done("a", 3)
    assert bool(get_shared_client(app).get("results/a").lease) is expires


@pytest.mark.parametrize("value", ["1 day", "", "nan", -1, timedelta(seconds=-1), [60]])
def test_invalid_expiry_is_refused(value: object) -> None:
    app = Celery(set_as_current=False, backend="kvorum://127.0.0.1:1/")
    app.conf.result_expires = value
    with pytest.raises(ImproperlyConfigured, match="result_expires must be"):
        app.backend.as_uri()


# --- sizes --------------------------------------------------------------------------------------


@pytest.mark.realtime
def test_states_of_any_size_replace_each_other(store: MemberProcess, seed: int) -> None:
    """A success is final, and only a large value has parts."""
    rng = Random(seed)
    with open_app(f"etcd://{store.endpoint}/{uuid4()}/?timeout=30") as app:
        db, expected = get_shared_client(app), None
        for state in ("A", "B", "C", "SUCCESS", "D", "SUCCESS"):
            value = rng.randbytes(rng.choice((5, LARGE // 2))).hex()
            app.backend.store_result("a", value, state)
            if expected is None or expected[0] != "SUCCESS":
                expected = state, value
            meta = app.backend.get_task_meta("a", cache=False)
            assert (meta["status"], meta["result"]) == expected
            if state != "D" and expected[1] is value:
                assert db.count(prefix="parts/") == 2 * (len(value) // LARGE)
        app.AsyncResult("a").forget()
        assert db.count(prefix="results/") == db.count(prefix="parts/") == 0


@pytest.mark.realtime
def test_large_result_reaches_a_waiter(app: Celery) -> None:
    result, value = app.AsyncResult("a"), "x" * LARGE
    calls = iter([lambda: app.backend.mark_as_done("a", value)])
    assert result.get(HANG_SECONDS, on_interval=lambda: next(calls, int)()) == value


@pytest.mark.realtime
def test_large_groups_and_chords(store: MemberProcess) -> None:
    with open_app(f"etcd://{store.endpoint}/{uuid4()}/?timeout=30") as app:
        db, ids = get_shared_client(app), [f"{n:01000}" for n in range(LARGE // 1000)]
        saved = app.GroupResult("group", [app.AsyncResult(id) for id in ids]).save()
        assert [one.id for one in app.GroupResult.restore("group", app=app)] == ids
        saved.delete()
        assert db.count(prefix="parts/") == 0

        app.backend.set_chord_size("chord", 2)
        finish_part(app, 1, OSError("e" * LARGE), "FAILURE")
        finish_part(app, 1, "b" * LARGE)
        finish_part(app, 0, "a" * LARGE)
        (message,) = db.range(prefix="bodies/")
        assert f'["{"a" * LARGE}", "{"b" * LARGE}"]'.encode() in large_values.read(db, message)
        assert db.count(prefix="chords/") == db.count(prefix="parts/chords/") == 0


@pytest.mark.realtime
def test_too_large_state_becomes_a_small_failure(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The children of a task are also part of its failure."""
    monkeypatch.setattr(large_values, "MAX_VALUE_BYTES", 10_000)
    request = SimpleNamespace(children=[app.AsyncResult(str(n)) for n in range(1000)])
    with pytest.raises(EncodeError, match="the limit is 32 MiB") as raised:
        app.backend.store_result("a", 1, "SUCCESS", request=request)
    app.backend.store_result("a", raised.value, "FAILURE", request=request)
    with pytest.raises(EncodeError, match="too large for the store"):
        app.AsyncResult("a").get(HANG_SECONDS)


# --- outages and space --------------------------------------------------------------------------


@pytest.mark.realtime
def test_only_a_worker_waits_through_an_outage(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit, errors = transactions.commit, list[Exception]()

    def commit_or_fail(*arguments: Any, **options: Any) -> Any:
        if errors:
            raise errors.pop()
        return commit(*arguments, **options)

    @app.task(shared=False)
    def mark_as_sent() -> None:
        app.backend.store_result("a", None, "SENT")

    monkeypatch.setattr(transactions, "commit", commit_or_fail)
    for call in (mark_as_sent, lambda: mark_as_sent.apply(throw=True)):
        errors += [Unavailable("down")] * 2
        with pytest.raises(Unavailable):
            call()
        errors.clear()
    act_as_worker(monkeypatch)
    errors += [Unavailable("down"), OutcomeUnknown("lost")] * 3
    app.backend.mark_as_revoked("a")
    assert (errors, app.AsyncResult("a").state) == ([], "REVOKED")


@pytest.mark.realtime
def test_outage_does_not_time_out_a_nested_chord(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.conf.result_chord_join_timeout = 0.001
    inner = app.GroupResult("inner", [app.AsyncResult("1")])
    app.backend.apply_chord(("chord", [app.AsyncResult("0"), inner]), None)
    app.backend.set_chord_size("chord", 2)
    for index in range(2):
        app.backend.mark_as_done(str(index), index)
    commit, errors = Client.commit, [Unavailable("down")] * 2

    def fail_to_read_results(db: Client, *ops: Any, **options: Any) -> Any:
        if errors and str(ops[0].key).startswith("results/"):
            raise errors.pop()
        return commit(db, *ops, **options)

    act_as_worker(monkeypatch)
    monkeypatch.setattr(Client, "commit", fail_to_read_results)
    for index in range(2):
        finish_part(app, index, index)
    (message,) = get_shared_client(app).range(prefix="bodies/")
    assert (errors, b"[[[0, [1]]]" in message.raw) == ([], True)


@pytest.mark.realtime
def test_timeout_of_get_also_applies_in_a_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    act_as_worker(monkeypatch)
    with (
        open_app(f"etcd://127.0.0.1:{free_port()}/?timeout=0.1") as app,
        pytest.raises(ResultTimeoutError),
    ):
        app.AsyncResult("a").get(0.1)


@pytest.mark.slow
def test_writes_stop_at_their_level(
    kvorum_factory: Factory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with kvorum_factory.member(quota_backend_bytes=8 << 20) as member, open_app(member.url) as app:
        db = get_shared_client(app)
        for number in range(68):
            db.put(f"ballast/{number}", os.urandom(100_000))
        wait_for(lambda: db.cluster.status()[0].size > 6_800_000, "the size")
        for write in (
            lambda: app.backend.store_result("a", None, "SENT"),
            app.GroupResult("group", []).save,
            lambda: app.backend.set_chord_size("chord", 2),
        ):
            with pytest.raises(QuotaExceeded):
                write()
        act_as_worker(monkeypatch)
        app.backend.mark_as_done("a", "fits into the reserve")
        value = "x" * 600_000
        writers = [
            Thread(target=app.backend.mark_as_done, args=("b", value), daemon=True),
            Thread(target=finish_part, args=(app, 0, value), daemon=True),
        ]
        for writer in writers:
            writer.start()
        wait_for(lambda: caplog.text.count("no space") >= 2, "both to wait")
        assert (db.get("results/b"), db.count(prefix="chords/")) == (None, 0)
        db.delete(prefix="ballast/")
        db.cluster.compact(db.revision())
        wait_for(lambda: not any(writer.is_alive() for writer in writers), "both writes")
        assert db.get("chords/chord/done")
        assert app.AsyncResult("b").result == value


# --- callbacks ----------------------------------------------------------------------------------


@pytest.mark.realtime
def test_then_calls_back_once_without_get(app: Celery) -> None:
    called = SimpleQueue[Any]()
    app.backend.mark_as_done("early", 0)
    results = {name: app.AsyncResult(name) for name in ("early", "late", "failed", "member")}
    nested = app.GroupResult("inner", [results["member"]])
    app.GroupResult("group", [app.AsyncResult("late"), nested]).then(called.put)
    results["late"].then(lambda _: 1 / 0)
    for name in ("late", "failed", "early"):
        results[name].then(called.put)
    assert called.get(timeout=HANG_SECONDS).id == "early"
    app.backend.mark_as_done("late", 1)
    assert results["late"].get(HANG_SECONDS) == called.get(timeout=HANG_SECONDS).result == 1
    app.backend.mark_as_failure("failed", KeyError())
    assert called.get(timeout=HANG_SECONDS).failed()
    app.backend.mark_as_done("member", 2)
    assert called.get(timeout=HANG_SECONDS).get(HANG_SECONDS) == [1, [2]]
    wait_for(lambda: not app.backend.get_notifier()._is_running, "the thread to end")
    assert called.empty()


@pytest.mark.realtime
def test_then_reports_what_it_cannot_wait_for(app: Celery) -> None:
    with pytest.raises(ValueError, match="ignore_result"):
        app.send_task("a", ignore_result=True).then(print)
    errors = SimpleQueue[Exception]()
    get_shared_client(app).put("results/junk", "{")
    app.AsyncResult("junk").then(print, on_error=errors.put)
    assert isinstance(errors.get(timeout=HANG_SECONDS), Exception)


@pytest.mark.realtime
def test_group_alone_starts_no_wait(app: Celery) -> None:
    group(app.signature("a"), app.signature("a"), app=app).delay()
    assert not app.backend.get_notifier()._is_running
