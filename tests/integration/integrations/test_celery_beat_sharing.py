"""Test beats that share a store: with other applications, earlier versions, and the broker."""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from random import Random
from time import time
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
from celery import Celery
from celery.schedules import BaseSchedule, schedstate

from harness.member_process import MemberProcess
from harness.polling import wait_for
from kvorum import Client, OutcomeUnknown, Put
from kvorum.client.operations import transactions
from kvorum.integrations.celery import Entries, Scheduler, configure
from kvorum.integrations.celery.beat.ownership import Candidate, sends_stored_entry
from kvorum.integrations.celery.beat.records import RunRecord
from kvorum.integrations.celery.store import get_shared_client
from kvorum.testing import Factory

INTERVAL_MS = 50


def every_interval(task: str, **options: Any) -> dict[str, Any]:
    return {"task": task, "schedule": INTERVAL_MS / 1000, "options": {"catch_up": 600} | options}


class Site:
    """Applications whose broker and scheduler are one store. Nothing consumes their messages."""

    def __init__(self, stack: ExitStack, url: str) -> None:
        self.stack, self.url = stack, url
        self.db = stack.enter_context(closing(get_shared_client(self.create_app("test"))))

    def create_app(self, name: str, **entries: dict[str, Any]) -> Celery:
        app = self.stack.enter_context(Celery(name, set_as_current=False))
        configure(app, self.url)
        app.conf.beat_schedule = entries
        return app

    def open_entries(self, name: str) -> Entries:
        return self.stack.enter_context(closing(Entries(self.create_app(name))))

    def start(self, app: Celery, kind: type[Scheduler] = Scheduler) -> Scheduler:
        scheduler = self.stack.enter_context(closing(kind(app)))
        scheduler.tick()
        return scheduler

    def list_messages(self, task: str) -> list[dict[str, Any]]:
        bodies = self.db.range(prefix="bodies/")
        messages = (json.loads(entry.raw.partition(b"\n")[0]) for entry in bodies)
        return [message for message in messages if message["headers"]["task"] == task]

    def list_runs(self, task: str) -> list[int]:
        texts = (message["headers"]["due"] for message in self.list_messages(task))
        return sorted(round(datetime.fromisoformat(text).timestamp() * 1000) for text in texts)

    def wait_for_runs(self, task: str, more: int = 3) -> None:
        count = len(self.list_runs(task)) + more
        wait_for(lambda: len(self.list_runs(task)) >= count, f"runs of {task}")

    def assert_each_run_once(self, task: str) -> None:
        assert {b - a for a, b in pairwise(self.list_runs(task))} == {INTERVAL_MS}


@pytest.fixture
def site(shared_server_kvorum: MemberProcess) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack, f"etcd://{shared_server_kvorum.endpoint}/{uuid4()}/?timeout=30")


# --- applications -------------------------------------------------------------------------------


@pytest.mark.realtime
def test_each_application_sends_its_own_entries(site: Site) -> None:
    """That includes entries with the same name. Neither touches the records of the other."""
    site.db.put("beat/runs/yearly", '{"due": 1, "rule": 31536000.0}')
    shop = site.create_app("shop", tick=every_interval("shop.tick"), own=every_interval("shop.own"))
    leader = site.start(shop)
    site.wait_for_runs("shop.tick")
    site.start(site.create_app("blog", tick=every_interval("blog.tick")))
    site.wait_for_runs("blog.tick")
    leader.close()
    site.wait_for_runs("blog.tick")
    site.start(shop)
    for task in ("shop.tick", "shop.own", "blog.tick"):
        site.wait_for_runs(task)
        site.assert_each_run_once(task)
    assert site.db.get("beat/runs/yearly").version == 1


@pytest.mark.realtime
def test_runs_of_two_applications_have_different_ids(site: Site) -> None:
    """Otherwise they would share a result, and `Once` would drop one of them."""
    entry = every_interval("report") | {"last_run_at": datetime.now(UTC) - timedelta(seconds=1)}

    def list_runs(name: str) -> dict[str, str]:
        headers = (message["headers"] for message in site.list_messages("report"))
        return {one["due"]: one["id"] for one in headers if name in one["argsrepr"]}

    site.start(site.create_app("shop", report=entry | {"args": ["shop"]}))
    site.wait_for_runs("report")
    site.start(site.create_app("blog", report=entry | {"args": ["blog"]}))
    wait_for(lambda: bool(list_runs("shop").keys() & list_runs("blog")), "a common due time")
    assert set(list_runs("shop").values()).isdisjoint(list_runs("blog").values())


@pytest.mark.realtime
def test_renamed_application_continues_without_repetitions(site: Site) -> None:
    yesterday = datetime.now(UTC) - timedelta(days=1, seconds=1)
    schedule = {
        "tick": every_interval("tick"),
        "daily": {"task": "daily", "schedule": 86_400, "last_run_at": yesterday},
    }
    site.open_entries("old")["stored"] = every_interval("stored")
    old = site.start(site.create_app("old", **schedule))
    site.wait_for_runs("tick")
    site.start(site.create_app("new", **schedule))
    wait_for(lambda: site.db.count(prefix="beat/leaders/") == 2, "both leaders")
    site.wait_for_runs("tick")
    assert site.db.get("beat/runs/tick").json()["app"] == "old"
    old.close()
    for task in ("tick", "stored"):
        site.wait_for_runs(task)
        site.assert_each_run_once(task)
    assert len(site.list_runs("daily")) == 1


@pytest.mark.realtime
def test_stored_entry_takes_the_route_of_its_author(site: Site) -> None:
    blog = site.create_app("blog", tick=every_interval("blog.tick"))
    blog.conf.task_default_queue = "posts"
    site.start(site.create_app("shop", clock=every_interval("clock")))
    leader = site.start(blog)
    site.wait_for_runs("blog.tick")
    site.open_entries("blog")["digest"] = every_interval("digest")
    site.wait_for_runs("digest")
    leader.close()
    site.wait_for_runs("clock")
    routes = (one["properties"]["delivery_info"] for one in site.list_messages("digest"))
    assert {route["routing_key"] for route in routes} == {"posts"}


@pytest.mark.parametrize(
    ("author", "owner", "running", "knows_task", "expected"),
    [
        ("web", None, "shop", False, True),
        ("blog", None, "shop blog", True, False),
        ("shop", "blog", "shop blog", False, True),
        (None, "blog", "shop blog", True, False),
        (None, "blog", "shop", True, True),
        (None, "blog", "shop", False, False),
    ],
)
def test_who_sends_a_stored_entry(
    author: str | None, owner: str | None, running: str, knows_task: bool, expected: bool
) -> None:
    record = RunRecord(1, 60.0, app=owner, fingerprint="other") if owner else None
    candidate, peers = Candidate("shop", "own", knows_task), set(running.split())
    assert sends_stored_entry(candidate, author, record, peers) is expected


@pytest.mark.realtime
def test_record_that_was_hidden_from_older_beats_is_continued(site: Site) -> None:
    run = {"due": round(time() * 1000) - 10 * INTERVAL_MS, "rule": INTERVAL_MS / 1000}
    disguise = {"due": run["due"] + 1, "rule": "disabled", "app": "shop", "version": 2}
    site.db.put("beat/runs/tick", json.dumps(disguise | {"hidden": run}))
    site.start(site.create_app("shop", tick=every_interval("tick")))
    site.wait_for_runs("tick")
    assert site.list_runs("tick")[0] == run["due"] + INTERVAL_MS


@pytest.mark.realtime
def test_record_of_a_newer_version_is_left_alone(site: Site) -> None:
    site.db.put("beat/runs/newer", '{"version": 3}')
    site.start(site.create_app("shop", newer=every_interval("newer"), tick=every_interval("tick")))
    site.wait_for_runs("tick")
    assert (site.db.get("beat/runs/newer").version, site.list_runs("newer")) == (1, [])


@pytest.mark.realtime
def test_stored_entry_is_read_like_any_json(site: Site) -> None:
    text, entries = json.dumps(every_interval("a")), site.open_entries("shop")
    site.db.put("beat/entries/marked", text.encode("utf-8-sig"))
    site.db.put("beat/entries/wide", text.encode("utf-16"))
    assert entries["marked"]["task"] == "a"
    with pytest.raises(ValueError, match="UTF-16"):
        entries["wide"]


# --- one transaction with the broker ------------------------------------------------------------


class OwnProducer(Scheduler):
    """Leaves it to Celery to choose a connection."""

    def apply_async(self, entry: Any, *_: Any, **__: Any) -> Any:
        return self.app.send_task(entry.task, **entry.options)


@pytest.mark.realtime
@pytest.mark.parametrize("kind", [Scheduler, OwnProducer])
def test_each_run_is_queued_once_under_faults(
    site: Site, seed: int, kind: type[Scheduler], monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, commit, faults = Random(seed), transactions.commit, Counter[str]()
    kinds = ("request", "response", "crash before", "crash after", "deposed", "none")

    def commit_unreliably(view: Any, ops: Any, *others: Any, **options: Any) -> Any:
        keys = [str(op.key) for op in ops if isinstance(op, Put)]
        if not any("runs/" in key or key.startswith("bodies/") for key in keys):
            return (yield from commit(view, ops, *others, **options))
        fault = rng.choice([one for one in kinds if not faults[one]] or ["none"])
        faults[fault] += 1
        if fault == "deposed":
            site.db.delete(prefix="beat/leaders/")
        if fault in ("none", "deposed"):
            return (yield from commit(view, ops, *others, **options))
        if fault in ("response", "crash after"):
            yield from commit(view, ops, *others, **options)
        raise RuntimeError(fault) if fault.startswith("crash") else OutcomeUnknown(fault)

    at_least_once = rng.random() < 0.5
    app = site.create_app("shop", tick=every_interval("tick", at_least_once=at_least_once))
    leaders = [site.start(app, kind) for _ in range(2)]
    site.wait_for_runs("tick", 1)
    monkeypatch.setattr(transactions, "commit", commit_unreliably)
    wait_for(lambda: len(faults) == len(kinds), "all faults")
    site.wait_for_runs("tick")
    for leader in leaders:
        leader.close()
    site.assert_each_run_once("tick")
    assert site.list_runs("tick")[-1] == site.db.get("beat/runs/tick").json()["due"]


@pytest.mark.realtime
def test_broker_in_another_store_gets_no_records(site: Site, kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member, Client(member.url) as other:
        prefix = site.url.split("/")[3]
        address = urlsplit(member.url).netloc
        app = Celery("shop", set_as_current=False, broker=f"kvorum://{address}/{prefix}/")
        app.conf.update(kvorum_url=site.url, beat_schedule={"tick": every_interval("tick")})
        with closing(site.start(app)):
            wait_for(lambda: other.count(prefix=f"{prefix}/celery/bodies/") > 2, "runs")
        assert other.count(prefix=f"{prefix}/celery/beat/") == 0
        assert site.db.get("beat/runs/tick").version > 2


@pytest.mark.slow
def test_runs_wait_while_the_store_is_too_full(
    kvorum_factory: Factory, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = iter([False, True])  # the first call only validates the schedule

    class DueOnce(BaseSchedule):
        def is_due(self, _: datetime) -> Any:
            return schedstate(next(answers, False), 0.05)

    monkeypatch.setattr("kvorum.integrations.celery.beat.dispatch._RETRY_MS", 100)
    with kvorum_factory.member(quota_backend_bytes=8 << 20) as member, ExitStack() as stack:
        site = Site(stack, member.url)
        for number in range(68):
            site.db.put(f"ballast/{number}", os.urandom(100_000))
        wait_for(lambda: site.db.cluster.status()[0].size > 6_800_000, "the size")
        polled = {"task": "polled", "schedule": DueOnce()}
        site.start(site.create_app("shop", tick=every_interval("tick"), polled=polled))
        wait_for(lambda: all(f"Cannot send '{n}'" in caplog.text for n in ("tick", "polled")), "it")
        start = site.db.get("beat/runs/tick").json()["due"]
        assert not site.db.count(prefix="bodies/")
        site.db.delete(prefix="ballast/")
        site.db.cluster.compact(site.db.revision())
        site.wait_for_runs("tick")
        wait_for(lambda: len(site.list_runs("polled")) == 1, "the polled run")
        site.assert_each_run_once("tick")
        assert site.list_runs("tick")[0] == start + INTERVAL_MS
