"""Celery on each kind of store, over bad connections, and with only some of Kvorum's parts."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery, chord

from harness.certificates import CertificateAuthority
from harness.flaky_proxy import FlakyProxy
from harness.free_ports import free_port
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, LONG_TTL
from harness.random_seeds import make_rng
from kvorum import Client, OutcomeUnknown, Put
from kvorum.client.operations import transactions
from kvorum.integrations.celery import configure
from kvorum.integrations.celery.backend.chords import Chord
from kvorum.integrations.celery.store import get_shared_client
from kvorum.testing import Factory
from tests.e2e.celery.workers import Site, SiteFactory, stop_warmly


def run_chord(site: Site, parts: int) -> None:
    work = site.app.signature("tasks.work")
    header = [work.clone((number, f"part{number}")) for number in range(parts)]
    result = chord(header, work.clone(("sum",)), app=site.app)()
    assert result.get(4 * HANG_SECONDS) == parts * (parts + 1) // 2


def test_applications_with_different_prefixes_do_not_meet(
    make_site: SiteFactory, store: MemberProcess
) -> None:
    other, site = (make_site(f"etcd://{store.endpoint}/{name}/") for name in ("blog", "shop"))
    waiting, worker = other.send("work", 0, "other"), site.start_worker()
    run_chord(site, 3)
    assert site.app.control.ping(timeout=HANG_SECONDS, limit=1)
    assert not other.app.control.ping(timeout=0.2)
    stop_warmly(worker)
    assert waiting.state == "PENDING"


def test_tls_and_a_user_with_one_prefix(
    make_site: SiteFactory, shared_server_factory: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    ca, address = CertificateAuthority(tmp_path), f"127.0.0.1:{free_port()}"
    pair, member = ca.issue("server"), shared_server_factory(kvorum)
    member.add_tls_listener(f"https://{address}", pair, ca.ca_file).start()
    with Client(member.endpoint) as db:
        for name in ("root", "shop"):
            db.auth.add_role(name)
            db.auth.add_user(name, password="secret")
            db.auth.grant_role(name, name)
        db.auth.grant_permission("shop", "readwrite", prefix="shop/celery/")
        db.auth.enable()
    query = f"cacert={ca.ca_file}&cert={pair.cert}&key={pair.key}"
    site = make_site(f"etcds://shop:secret@{address}/shop/?{query}")
    worker = site.start_worker()
    run_chord(site, 3)
    assert site.app.control.ping(timeout=HANG_SECONDS, limit=1)
    stop_warmly(worker)


def test_lost_responses_neither_lose_nor_repeat_tasks(
    make_site: SiteFactory, shared_server_factory: MemberFactory, kvorum: Path
) -> None:
    member = shared_server_factory(kvorum)
    with FlakyProxy(member.client_port, make_rng().getrandbits(32)) as proxy:
        # Otherwise, clients would bypass the proxy after their first failure.
        member.flags.append(f"--advertise-client-urls=http://127.0.0.1:{proxy.port}")
        member.start()
        site = make_site(f"etcd://127.0.0.1:{proxy.port}/flaky/", kvorum_ttl=LONG_TTL)
        site.start_worker()
        proxy.disconnect_rate = 0.1
        run_chord(site, 60)
        proxy.clear_faults()
        site.wait_until_drained()
    starts = Counter(name for name, *_ in site.read_journal("started"))
    assert (len(starts), starts.total()) == (61, 61)


@pytest.mark.parametrize("arrives", [True, False])
def test_retry_does_not_double_a_message(make_site: SiteFactory, arrives: bool) -> None:
    """A second write would run the task again if a worker had taken it in the meantime."""
    site, commit = make_site(), transactions.commit
    site.app.send_task("tasks.work", (0, "first"))
    # If the sender cannot find out what has happened, kombu calls it again on a new channel.
    failures = ["queues/celery/", "queues/fence"]

    def lose_response(view: Any, ops: Any, *arguments: Any, **options: Any) -> Any:
        plan = commit(view, ops, *arguments, **options)
        key = str(ops[0].key) if ops and isinstance(ops[0], Put) else ""
        if not (prefix := next((one for one in failures if key.startswith(one)), None)):
            return (yield from plan)
        failures.remove(prefix)
        if arrives:
            yield from plan
        raise OutcomeUnknown("no response")

    with patch.object(transactions, "commit", lose_response):
        site.app.send_task("tasks.work", (0, "once"))
    assert not failures
    assert [entry.version for entry in site.db.range(prefix="bodies/")] == [1, 1]


def test_part_of_a_chord_that_runs_twice_counts_once(make_site: SiteFactory) -> None:
    site = make_site()
    callback = site.app.signature("tasks.work", ("sum",))
    site.app.backend.set_chord_size("chord", 2)

    def finish(index: int) -> int:
        part = SimpleNamespace(id=str(index), group="chord", group_index=index, chord=callback)
        site.app.backend.on_chord_part_return(part, "SUCCESS", index)
        return site.db.count(prefix="bodies/")

    assert [finish(index) for index in (0, 0, 1, 1)] == [0, 0, 1, 1]


@pytest.mark.parametrize(("repeated", "callbacks"), [(0, 0), (1, 1)])
def test_only_the_last_part_of_a_chord_sends_the_callback_again(
    make_site: SiteFactory, repeated: int, callbacks: int
) -> None:
    """An interrupted last part looks the same as one that is about to send the callback."""
    site = make_site()
    backend, callback = site.app.backend, site.app.signature("tasks.work", ("sum",))
    backend.set_chord_size("chord", 2)

    def finish(index: int) -> None:
        part = SimpleNamespace(id=str(index), group="chord", group_index=index, chord=callback)
        backend.on_chord_part_return(part, "SUCCESS", index)

    finish(0)
    with patch.object(Chord, "_collect_results", side_effect=SystemExit), pytest.raises(SystemExit):
        finish(1)
    finish(repeated)
    assert site.db.count(prefix="bodies/") == callbacks


def test_success_replaces_the_failure_of_a_part(make_site: SiteFactory) -> None:
    site = make_site()
    callback = site.app.signature("tasks.work", ("sum",))
    site.app.backend.set_chord_size("chord", 2)
    for index, state, result in ((0, "FAILURE", OSError()), (0, "SUCCESS", 1), (1, "SUCCESS", 2)):
        part = SimpleNamespace(id=str(index), group="chord", group_index=index, chord=callback)
        site.app.backend.on_chord_part_return(part, state, result)
    assert site.db.count(prefix="bodies/") == 1


@pytest.mark.parametrize("name", ["CELERY_BROKER_URL", "CELERY_RESULT_BACKEND"])
def test_producer_refuses_a_leftover_setting(name: str) -> None:
    with Celery(set_as_current=False) as app:
        app.config_from_object(SimpleNamespace(**{name: "redis://"}), namespace="CELERY")
        configure(app, "unused")
        with pytest.raises(SystemExit, match=name):
            app.send_task("task")


def test_results_alone(kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member, Celery(broker="memory://", set_as_current=False) as app:
        configure(app, member.url, broker=False, beat=False)
        app.conf.result_expires = 600
        with closing(get_shared_client(app)) as db:
            result = app.send_task("task")
            app.backend.mark_as_done(result.id, 7)
            assert result.get(HANG_SECONDS) == 7
            (entry,) = db.range(prefix="")
            assert entry.lease
        assert app.conf.beat_scheduler == "celery.beat:PersistentScheduler"


def test_broker_alone_with_prefixed_settings(kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member, Celery(set_as_current=False) as app:
        app.config_from_object(SimpleNamespace(CELERY_KVORUM_URL=member.url), namespace="CELERY")
        configure(app, results=False)
        with closing(get_shared_client(app)), Client(member.url) as db:
            app.send_task("task")
            assert db.count(prefix="celery/queues/celery/") == 1
        assert app.conf.result_backend is None
