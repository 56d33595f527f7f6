"""Whether stuck work looks stuck: in the figures, the findings and the list of a queue."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from typing import Any
from uuid import uuid4

import pytest

from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client
from kvorum._cli.ctl.doctor.command import compute_exit_code
from kvorum._cli.ctl.doctor.diagnosis_collector import MemberDiagnosis, merge_diagnoses
from kvorum._cli.ctl.insight_client import DIAGNOSE, QUEUES
from kvorum._member.ipc.author_log import AuthorRecord
from kvorum._operations.sidecar.insight.revision_authors import RevisionAuthorTracker
from kvorum._operations.sidecar.insight.unserved_queues import UnservedQueues
from kvorum._toolkit.survey.queue_reports import Moment, QueueReport
from kvorum._wire.pb import insightpb as pb
from kvorum.client.errors import AccessDenied, Error
from kvorum.client.internal import send
from kvorum.client.rpc_methods import RpcMethod
from kvorum.recipes import Queue
from kvorum.testing import Factory, Member
from tests.integration.operations.sidecar.insight.cluster_state_builders import diagnose_members
from tests.integration.operations.sidecar.insight.task_keys import HOUR, TaskKeys

ITEMS = RpcMethod("/insightpb.Insight/QueueItems", pb.QueueItemsResponse, local=True)


@pytest.fixture(scope="module")
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as member:
        yield member


@pytest.fixture
def db(member: Member) -> Iterator[Client]:
    with Client(member.url, timeout=HANG_SECONDS) as db:
        yield db
        db.delete(prefix="app")


@pytest.fixture
def app(db: Client) -> Iterator[TaskKeys]:
    with ExitStack() as stack:
        yield TaskKeys(db, f"app{uuid4().hex}/", stack)


def count(db: Client) -> pb.QueuesResponse:
    """Return a count that has started after this call."""
    now = time.time() * 1000 + 1

    def fetch() -> pb.QueuesResponse | None:
        response = send(db, QUEUES, pb.QueuesRequest())
        return response if response.counted > now else None

    return wait_for(fetch, "a new count")


def diagnose(db: Client) -> dict[str, pb.Finding]:
    """Return the findings about queues, which must be the same in the dashboard and in doctor."""
    response = send(db, DIAGNOSE, pb.DiagnoseRequest(evidence=True))
    rerun = merge_diagnoses([MemberDiagnosis("a", response, 0.0)], {})
    page, doctor = ([f for f in one.findings if f.link == "#/queues"] for one in (response, rerun))
    assert page == doctor
    return {finding.rule: finding for finding in page}


@pytest.mark.realtime
def test_each_task_counts_once(db: Client, app: TaskKeys) -> None:
    """A report can be outdated, so it may list a task that is anywhere by now."""
    places = ("queues", "aside", "claimed", "acknowledged")
    workers = ("live", "dead", "earlier")
    expected = {}
    for place, worker, is_reported in product(places, workers, (True, False)):
        own = TaskKeys(db, f"{app.prefix}{place}-{worker}-{is_reported}/", app.stack)
        ticket = own.add("q", folder=place if place in places[:2] else None)
        if place == "acknowledged":
            own.db.delete(ticket.body_key)
        own.start_worker(
            "w",
            None if worker == "earlier" else ["q"],
            claims=[ticket] if place == "claimed" else [],
            running=[ticket] if is_reported else [],
            is_dead=worker == "dead",
        )
        own.db.put("bindings/q/q/q", "direct")
        runs = is_reported and worker == "live" and place in ("claimed", "acknowledged")
        figures = Counter(
            waiting=place == "queues" or (place, worker) == ("claimed", "dead"),
            taken=runs or (place == "claimed" and worker != "dead"),
            set_aside=place == "aside",
        )
        known = {} if worker == "earlier" else {"running": runs, "workers": worker == "live"}
        expected[own.prefix] = dict(figures) | known
    names = "waiting", "taken", "set_aside", "running", "workers"
    response = count(db)
    assert expected == {
        one.prefix.decode(): {name: getattr(one, name) for name in names if one.HasField(name)}
        for one in response.queues
    }
    assert (response.all_workers, response.gone_workers) == (16, 8)
    gone = [one for one in response.workers if one.gone]
    assert {(one.name, one.holds[0].queue, one.holds[0].taken) for one in gone} == {("w", b"q", 0)}


@pytest.mark.realtime
def test_idle_worker_shows_its_queues(db: Client, app: TaskKeys) -> None:
    app.start_worker("idle", ["a%2Fb", "mail"])
    # A worker of an earlier release has taken over from this one.
    app.db.delete(f"state/consumers/{app.start_worker('forgotten', ['mail'], is_dead=True).id:x}")
    response = count(db)
    (worker,) = response.workers
    assert list(worker.holds) == [pb.Holding(queue=one, running=0) for one in (b"a/b", b"mail")]
    assert [one.workers for one in response.queues] == [1, 1]


@pytest.mark.realtime
@pytest.mark.parametrize(
    "story", ["no worker", "other queue", "served", "earlier", "deployed", "draining", "eta"]
)
def test_only_a_backlog_without_a_worker_is_reported(db: Client, app: TaskKeys, story: str) -> None:
    app.add("q", age=HOUR, eta=int(time.time()) + HOUR if story == "eta" else 0)
    queues = {
        "served": ["q"],
        "earlier": None,
        "deployed": ["q"],
        "draining": [],
        "other queue": ["r"],
    }
    if story in queues:
        lease = app.start_worker("w", queues[story])
        if story == "deployed":
            app.db.delete(prefix="state/")
            app.db.delete(f"reports/{lease.id:x}")
    (queue,) = (one for one in count(db).queues if one.name == b"q")
    is_stuck = story in ("no worker", "other queue")
    assert (queue.unserved_age >= HOUR) == is_stuck
    if is_stuck:
        finding = wait_for(lambda: diagnose(db).get("unserved"), "the finding")
        assert (finding.severity, finding.fault) == (pb.WARNING, "No worker serves the queue q.")
        assert "`celery -A APP worker -Q q`" in finding.figures


@pytest.mark.realtime
def test_worker_that_only_holds_a_task_does_not_serve_its_queue(db: Client, app: TaskKeys) -> None:
    """As after ``cancel_consumer``."""
    app.add("q", age=HOUR)
    delayed = app.add("q", folder=None, eta=int(time.time()) + HOUR)
    app.start_worker("w", ["r"], claims=[delayed])
    (queue,) = (one for one in count(db).queues if one.name == b"q")
    assert (queue.workers, queue.delayed, queue.unserved_age > 0) == (0, 1, True)


@pytest.mark.realtime
def test_worker_that_polls_is_seen_by_its_last_job(db: Client) -> None:
    queue = Queue(db, "app-mails")
    queue.put_many(["a", "b"])
    (before,) = count(db).queues
    assert not before.HasField("last_worker_age")
    started = time.time()
    with queue.take(timeout=0):
        assert count(db).queues[0].workers == 1
    (after,) = count(db).queues
    assert not after.HasField("workers")
    assert after.HasField("last_worker_age")
    assert after.unserved_age <= after.last_worker_age < time.time() - started + 2


def test_compaction_neither_causes_nor_hides_an_alarm() -> None:
    def measure(compacted: int, oldest: float, served: int = 0) -> float:
        report = QueueReport(pb.Queue(waiting=1), [Moment(0, oldest)], served)
        unserved.add_ages([report], compacted, 1000)
        return report.queue.unserved_age

    authors = RevisionAuthorTracker()
    for revision in range(1, 11):
        authors.observe(AuthorRecord(time=100.0 * revision, revision=revision, writes=[]))
    unserved = UnservedQueues(authors)
    assert measure(compacted=-1, oldest=50, served=2) == 800
    assert measure(compacted=9, oldest=50) == 800
    assert measure(compacted=9, oldest=60) == 100  # a worker has taken the oldest task
    assert measure(compacted=9, oldest=60, served=11) == 0


@pytest.mark.parametrize(
    ("kind", "seconds", "severities"),
    [
        ("CELERY", 59, []),
        ("CELERY", 299, [pb.NOTE]),
        ("CELERY", 300, [pb.WARNING]),
        ("QUEUE", 299, []),
        ("QUEUE", HOUR + 60, [pb.NOTE]),
        ("QUEUE", 2 * HOUR, [pb.WARNING]),
    ],
)
def test_deployments_and_cron_jobs_cause_no_warning(
    kind: Any, seconds: int, severities: list[int]
) -> None:
    queue = pb.Queue(kind=kind, name=b"q", waiting=800, unserved_age=seconds)
    diagnosis = diagnose_members(queues=pb.QueuesResponse(queues=[queue]))
    assert [finding.severity for finding in diagnosis.findings] == severities
    assert compute_exit_code(diagnosis) == (pb.WARNING in severities)


def test_dead_worker_is_named_at_once() -> None:
    dead = pb.Worker(name="celery@web", gone=True, holds=[pb.Holding(queue=b"q")])
    queues = [pb.Queue(kind="CELERY", name=one, waiting=1, unserved_age=1) for one in (b"q", b"r")]
    (finding,) = diagnose_members(queues=pb.QueuesResponse(queues=queues, workers=[dead])).findings
    assert (finding.severity, "celery@web has died" in finding.figures) == (pb.NOTE, True)


def test_findings_are_few_and_names_stay_text() -> None:
    name = b"-`reboot`\xff"
    queue = pb.Queue(kind="CELERY", name=name, waiting=1, set_aside=1, unserved_age=HOUR)
    dead = pb.Worker(name="`reboot`@web", gone=True, holds=[pb.Holding(queue=name)])
    evidence = pb.QueuesResponse(queues=[queue] * 50, workers=[dead])
    findings = diagnose_members(queues=evidence).findings
    assert [finding.fault[:14] for finding in findings[3::4]] == ["47 more queues"] * 2
    assert "@web has died" in findings[0].figures
    assert not any("`reboot" in finding.fault + finding.figures for finding in findings)
    assert findings[0].command == "kvorumctl queues --list --prefix= -- $'-`reboot`\\377'"


@pytest.mark.realtime
def test_items_come_in_pages(db: Client, app: TaskKeys) -> None:
    for folder in "queues", "queues", "aside":
        app.add("q", folder=folder)
    request = pb.QueueItemsRequest(kind="CELERY", prefix=app.prefix.encode(), name=b"q", limit=2)
    first = send(db, ITEMS, request)
    assert [one.state for one in first.items] == ["set aside", "waiting"]
    assert "secret" not in str(first)
    request.start, request.arguments = first.next, True
    last = send(db, ITEMS, request)
    assert (["secret" in one.arguments for one in last.items], last.next) == ([True], "")
    request.start = "anything"
    with pytest.raises(Error, match="not the start of a page"):
        send(db, ITEMS, request)


@pytest.mark.slow
@pytest.mark.realtime
def test_roles_apply_to_findings_and_items(kvorum_factory: Factory) -> None:
    figures = [f"app/{one}/" for one in ("bindings", "claims", "failures", "queues", "state")]
    roles = {"root": [], "dev": ["app/"], "monitor": figures, "other": ["x/"], "nobody": []}
    with kvorum_factory.member(bcrypt_cost=4) as member, ExitStack() as stack:
        db = stack.enter_context(
            Client(member.url, user="root", password="root", timeout=HANG_SECONDS)
        )
        for name, prefixes in roles.items():
            db.auth.add_user(name, password=name)
            db.auth.add_role(name)
            db.auth.grant_role(name, name)
            for prefix in prefixes:
                db.auth.grant_permission(name, "read", prefix=prefix)
        db.auth.enable()
        TaskKeys(db, "app/", stack).add("payroll", folder="aside")
        Queue(db, "mails").put("secret")
        wait_for(lambda: "set-aside" in diagnose(db), "the finding")
        everything = pb.Readable(spans=[pb.Readable.Span(start=b"\0")])
        tasks = pb.QueueItemsRequest(kind="CELERY", prefix=b"app/", name=b"payroll", arguments=True)
        for name in roles:
            user = stack.enter_context(
                Client(member.url, user=name, password=name, timeout=HANG_SECONDS)
            )
            diagnosis = send(user, DIAGNOSE, pb.DiagnoseRequest(evidence=True, readable=everything))
            assert ("payroll" in str(diagnosis)) == (name in ("root", "dev", "monitor")), name
            if name in ("root", "dev"):
                assert "secret" in send(user, ITEMS, tasks).items[0].arguments
                jobs = pb.QueueItemsRequest(prefix=b"app/", name=b"mails", arguments=True)
                assert not send(user, ITEMS, jobs).items
            else:
                with pytest.raises(AccessDenied):
                    send(user, ITEMS, tasks)
