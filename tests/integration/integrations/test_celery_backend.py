"""Test the result backend without a worker: sizes, space, outages, expiry and callbacks."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from datetime import timedelta
from queue import SimpleQueue
from random import Random
from threading import Thread
from time import monotonic
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery, group
from celery.exceptions import ImproperlyConfigured, WorkerShutdown
from celery.exceptions import TimeoutError as ResultTimeoutError
from celery.worker import state as worker_state
from kombu.exceptions import EncodeError

from harness.free_ports import free_port
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client, OutcomeUnknown, QuotaExceeded, Unavailable
from kvorum._toolkit import large_values, space
from kvorum._toolkit.key_watch import KeyWatch
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.internal import send
from kvorum.client.operations import transactions
from kvorum.client.rpc_methods import TIME_TO_LIVE
from kvorum.integrations.celery import accepted_work, configure
from kvorum.integrations.celery.backend import chords
from kvorum.integrations.celery.store import get_shared_client
from kvorum.testing import Factory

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


@pytest.mark.parametrize("setting", ["result_chord_expires", "result_failure_expires"])
def test_other_invalid_expiries_are_refused(setting: str) -> None:
    app = Celery(set_as_current=False, backend="kvorum://127.0.0.1:1/")
    app.conf[setting] = "soon"
    with pytest.raises(ImproperlyConfigured, match=f"{setting} must be"):
        app.backend.as_uri()


@pytest.mark.realtime
@pytest.mark.parametrize("chord", [100, 10_000, 0])
def test_each_expiry_applies_to_its_keys(app: Celery, chord: int) -> None:
    app.conf.update(result_expires=1000, result_failure_expires=5000, result_chord_expires=chord)
    app.backend.apply_chord(("chord", [app.GroupResult("inner", [])]), None)
    app.backend.set_chord_size("chord", 2)
    finish_part(app, 0, 0)
    app.backend.store_result("part", 0, "SUCCESS", request=SimpleNamespace(chord={"task": "a"}))
    app.backend.mark_as_done("success", 0)
    app.backend.mark_as_failure("failure", KeyError())
    longer = chord and max(chord, 1000)
    expected = {"results/success": 1000, "results/failure": 5000}
    expected |= {"results/part": longer, "groups/chord": longer}
    expected |= {f"chords/chord/{name}": chord for name in ("size", "done", "parts/0")}
    db = get_shared_client(app)
    for key, ttl in expected.items():
        lease = send(db, TIME_TO_LIVE, pb.LeaseTimeToLiveRequest(ID=db.get(key).lease or 0))
        assert ttl <= lease.grantedTTL <= 1.2 * ttl, key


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


@pytest.mark.realtime
@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize("form", ["task", "chain", "group", "chord"])
@pytest.mark.parametrize("is_immutable", [False, True])
def test_oversized_chord_is_refused_early_unless_its_results_are_ignored(
    app: Celery, monkeypatch: pytest.MonkeyPatch, compression: Any, form: str, is_immutable: bool
) -> None:
    monkeypatch.setattr(large_values, "MAX_VALUE_BYTES", 10_000)
    app.conf.result_compression = compression
    first, second = app.signature("first", immutable=is_immutable), app.signature("second")
    callback = {
        "task": first,
        "chain": first | second,
        "group": group([first.clone(), first.clone()], app=app),
        "chord": group([first.clone(), first.clone()], app=app) | second,
    }[form]
    errors, reads = list[Exception](), list[Any]()
    monkeypatch.setattr(app.backend, "chord_error_from_stack", lambda _, one: errors.append(one))
    monkeypatch.setattr(chords, "read_whole", lambda _, entry: reads.append(entry) or entry.raw)
    monkeypatch.setattr(chords, "_PAGE_KEYS", 2)
    app.backend.set_chord_size("chord", 4)
    for index in range(4):
        part = SimpleNamespace(id=str(index), group="chord", group_index=index, chord=callback)
        app.backend.on_chord_part_return(part, "SUCCESS", "x" * 6000)
    assert bool(get_shared_client(app).count(prefix="bodies/")) is is_immutable
    assert (len(reads), "32 MiB" in str(errors)) == ((4, False) if is_immutable else (2, True))


@pytest.mark.realtime
def test_group_receives_only_its_own_results(
    store: MemberProcess, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Some results arrive between the read and the watch, so that its keys start out of step."""
    received, poll, start = set[str](), KeyWatch.poll, KeyWatch.start
    ids = Random(seed).sample([str(number) for number in range(30)], 30)
    own = [id for id in ids if int(id) % 2]

    def start_among_writes(watch: KeyWatch) -> None:
        for id in ids[:15]:
            app.backend.mark_as_done(id, id)
        start(watch)
        for id in ids[15:]:
            app.backend.mark_as_done(id, id)

    def record(watch: KeyWatch, seconds: float) -> Any:
        changes = poll(watch, seconds)
        received.update(change.key for change in changes)
        return changes

    monkeypatch.setattr(KeyWatch, "start", start_among_writes)
    monkeypatch.setattr(KeyWatch, "poll", record)
    with open_app(f"etcd://{store.endpoint}/{uuid4()}/?timeout=30") as app:
        assert app.GroupResult("g", [*map(app.AsyncResult, own)]).get(HANG_SECONDS) == own
    assert received == {f"results/{id}" for id in own}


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


@pytest.mark.realtime
@pytest.mark.parametrize("share", [0.92, 0.98])
def test_main_process_does_not_wait_for_space(
    app: Celery, monkeypatch: pytest.MonkeyPatch, share: float
) -> None:
    def read_usage(view: Any, gauge: space.Gauge) -> Any:
        gauge.update(space.Usage(int(share * 2**30), 2**30, monotonic()))
        yield from ()

    monkeypatch.setattr(space, "_read", read_usage)
    monkeypatch.setattr(worker_state, "should_stop", 0)
    act_as_worker(monkeypatch)
    app.backend.mark_as_revoked("a")
    with nullcontext() if share < 0.97 else pytest.raises(WorkerShutdown):
        app.backend.mark_as_failure("b", TimeoutError())
    states = [app.AsyncResult(id).state for id in "ab"]
    assert states == (["REVOKED", "FAILURE"] if share < 0.97 else ["PENDING"] * 2)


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
