"""Celery's settings are kept or refused, wherever they are written. No store is opened here."""

from __future__ import annotations

import json
import pickle
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, Task
from celery.exceptions import ImproperlyConfigured

from kvorum import Client
from kvorum.integrations.celery import Scheduler, configure
from kvorum.integrations.celery.broker.late_acks import make_tasks_ack_late
from kvorum.integrations.celery.conf import get_beat_ttl, get_worker_ttl
from kvorum.integrations.celery.configuration import is_our_scheduler
from kvorum.integrations.celery.store_names import find_store, pin_urls
from kvorum.integrations.celery.store_url import StoreUrl

URL = "kvorum://127.0.0.1:1/shop/"
TRANSPORT = "kvorum.integrations.celery:Transport"
AppFactory = Callable[..., Celery]


class OwnScheduler(Scheduler):
    pass


@pytest.fixture(params=["constructor", "conf", "loaded conf", "object", "Django"])
def make_app(request: pytest.FixtureRequest) -> AppFactory:
    def make(**settings: Any) -> Celery:
        app = Celery(set_as_current=False, **(settings if request.param == "constructor" else {}))
        request.addfinalizer(app.close)
        match request.param:
            case "conf":
                app.conf.update(settings)
            case "loaded conf":
                app.conf.finalize().update(settings)
            case "object":
                app.config_from_object(SimpleNamespace(**settings))
            case "Django":
                prefixed = {f"CELERY_{name.upper()}": value for name, value in settings.items()}
                app.config_from_object(SimpleNamespace(**prefixed), namespace="CELERY")
        return app

    return make


def do_nothing() -> None:
    pass


def load(app: Celery, *arguments: Any, **options: Any) -> Any:
    configure(app, *arguments, **options)
    return app.conf.finalize()


@pytest.mark.parametrize(
    ("name", "value", "part"),
    [
        ("broker_url", "memory://", "broker"),
        ("broker_write_url", "memory://", "broker"),
        ("broker_transport", "memory", "broker"),
        ("result_backend", "django-db", "results"),
    ],
)
def test_other_part_is_refused_unless_it_is_kept(
    make_app: AppFactory, name: str, value: str, part: str
) -> None:
    with pytest.raises(SystemExit, match=f"{name} is set.*{part}=False"):
        load(make_app(**{name: value}), URL)
    assert load(make_app(**{name: value}), URL, **{part: False})[name] == value


@pytest.mark.parametrize(
    "scheduler", ["kvorum", OwnScheduler, f"{__name__}:OwnScheduler", "django"]
)
def test_our_scheduler_is_kept(make_app: AppFactory, scheduler: object) -> None:
    assert load(make_app(beat_scheduler=scheduler), URL).beat_scheduler == scheduler


@pytest.mark.parametrize("name", ["kvorum_url", "broker_url", "result_backend"])
def test_any_setting_names_the_store_but_two_must_agree(make_app: AppFactory, name: str) -> None:
    for argument in (None, URL, URL.replace("kvorum", "etcd")):
        conf = load(make_app(**{name: URL}), argument)
        assert (conf.broker_url, conf.result_backend) == (URL, URL)
    with pytest.raises(SystemExit, match=f"but {name} names"):
        load(make_app(**{name: URL}), "data")


@pytest.mark.parametrize("name", ["broker_read_url", "broker_write_url"])
def test_separate_url_without_a_name_stands_for_the_same_store(
    make_app: AppFactory, name: str
) -> None:
    assert getattr(load(make_app(**{name: "kvorum://"}), URL), name) == URL
    assert find_store(make_app(**{name: URL})) == URL


def test_store_survives_loading_more_settings(make_app: AppFactory) -> None:
    load(app := make_app(), URL)
    app.config_from_object({})
    assert (app.conf.broker_url, app.conf.result_backend) == (URL, URL)
    assert app.conf.task_acks_late
    assert is_our_scheduler(app.conf.beat_scheduler)


def test_tls_files_keep_their_place_after_chdir(
    make_app: AppFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = "kvorums://a:1/?cacert="
    monkeypatch.setenv("CELERY_RESULT_BACKEND", f"{url}ca.pem")
    app = make_app(broker_url=f"{url}ca.pem")
    with chdir(tmp_path):
        pin_urls(app)
    assert app.conf.broker_write_url == app.conf.result_backend == f"{url}{tmp_path}/ca.pem"


def test_options_that_mean_nothing_are_ignored(make_app: AppFactory) -> None:
    options = {"visibility_timeout": 1, "queue_order_strategy": "round_robin", "max_retries": 1}
    assert load(make_app(broker_transport_options=options), URL).broker_url == URL


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"broker_transport_options": {"priority_steps": [0, 9]}}, "reverse the priorities"),
        ({"broker_transport_options": {"queue_order_strategy": "priority"}}, "reverse"),
        ({"broker_transport_options": {"global_keyprefix": "shop"}}, "prefix into broker_url"),
        ({"broker_use_ssl": True}, "kvorums://"),
        ({"broker_password": "secret"}, "broker_password"),
    ],
)
def test_options_that_would_have_no_effect_are_refused(
    make_app: AppFactory, tmp_path: Path, settings: dict[str, Any], message: str
) -> None:
    with pytest.raises(SystemExit, match=message):
        load(make_app(**settings), tmp_path)
    with pytest.raises(ImproperlyConfigured, match=message):
        make_app(broker_url=f"kvorum://{tmp_path}", **settings).connection().connect()


@pytest.mark.parametrize(
    ("url", "message"), [("{0}", "must start with"), ("kvorum://{0};kvorum://{0}", "a list")]
)
def test_transport_refuses_other_urls(tmp_path: Path, url: str, message: str) -> None:
    app = Celery(broker=url.format(tmp_path), broker_transport=TRANSPORT, set_as_current=False)
    with pytest.raises(ImproperlyConfigured, match=message):
        app.connection().connect()


@pytest.mark.realtime  # a report runs the program `file`
@pytest.mark.parametrize("way", ["argument", "kvorum_url", "settings", "settings and kvorum_url"])
def test_password_is_never_shown(make_app: AppFactory, way: str) -> None:
    hosts = "127.0.0.1:1,127.0.0.1:2"
    url = f"kvorum://shop:hunter2@{hosts}/shop/"
    if way == "settings":
        app = make_app(broker_url=url, result_backend=url)
    elif way == "argument":
        configure(app := make_app(), url)
    elif way == "kvorum_url":
        configure(app := make_app(kvorum_url=url))
    else:
        app = make_app(broker_url="kvorum://", result_backend="kvorum://", kvorum_url=url)
    report, connection = app.bugreport(), app.connection()
    shown = [app.conf.table(with_defaults=True), connection.info(), app.backend.as_uri()]
    assert "hunter2" not in f"{report}{shown}{connection!r}{connection.clone().as_uri()}"
    assert f"shop:**@{hosts}" in report
    assert find_store(app) == url


@pytest.mark.parametrize("scheme", ["kvorums", "etcd"])
def test_password_of_a_cache_is_not_shown(scheme: str) -> None:
    app = Celery(set_as_current=False)
    app.conf.CACHES = {"default": {"LOCATION": f"{scheme}://shop:hunter2@a:1,b:1/"}}
    assert app.conf.table()["CACHES"]["default"]["LOCATION"] == f"{scheme}://shop:**@a:1,b:1/"


@pytest.mark.realtime
def test_celery_still_hides_other_passwords() -> None:
    app = Celery(broker="memory://", backend="redis://:hunter2@127.0.0.1:1", set_as_current=False)
    app.conf.api_key = "hunter2"
    assert "hunter2" not in app.bugreport()


def test_urls_of_different_clients_differ_although_their_texts_are_equal() -> None:
    with Client("a:x@127.0.0.1:1") as one, Client("b:y@127.0.0.1:1") as other:
        first, second = StoreUrl.describe(one), StoreUrl.describe(other)
        assert json.dumps(first) == json.dumps(second)
        assert len({first, second, StoreUrl.describe(one)}) == 2
        assert pickle.loads(pickle.dumps(first)).store is None


def test_late_acks_are_the_default_only_for_our_broker(make_app: AppFactory) -> None:
    conf = load(make_app(), URL)
    assert (conf.task_acks_late, conf.task_reject_on_worker_lost) == (True, True)
    assert not load(make_app(task_acks_late=False), URL).task_acks_late
    assert not load(make_app(broker_url="memory://"), URL, broker=False).task_acks_late


@pytest.mark.parametrize("value", [False, True])
@pytest.mark.parametrize("namespace", [None, "CELERY"])
def test_old_name_of_acks_late_wins(namespace: str | None, value: bool) -> None:
    app = Celery(set_as_current=False)
    app.config_from_object({"CELERY_ACKS_LATE": value}, namespace=namespace)
    conf = load(app, URL)
    assert (conf.task_acks_late, conf.task_reject_on_worker_lost) == (value, True)


@pytest.mark.parametrize("setting", [{}, {"task_acks_late": False}])
def test_bound_tasks_ack_late_unless_they_have_chosen(
    make_app: AppFactory, setting: dict[str, bool]
) -> None:
    class Early(Task):
        acks_late = False

    app = make_app(task_annotations={"annotated": {"acks_late": False}}, **setting)
    tasks = {
        "plain": {},
        "late": {"acks_late": True},
        "early": {"acks_late": False},
        "inherited": {"base": Early},
        "annotated": {},
        "assigned": {},
    }
    for name, options in tasks.items():
        app.task(name=name, shared=False, **options)(do_nothing)
    app.tasks["assigned"].acks_late = False
    make_tasks_ack_late(app)
    late = {name for name in tasks if app.tasks[name].acks_late}
    assert late == ({"late"} if setting else {"late", "plain"})
    assert app.tasks["plain"].reject_on_worker_lost


def test_explicit_ttl_applies_to_workers_and_beat(make_app: AppFactory) -> None:
    assert (get_worker_ttl(make_app()), get_beat_ttl(make_app())) == (60, 10)
    app = make_app(kvorum_ttl="5")
    assert (get_worker_ttl(app), get_beat_ttl(app)) == (5, 5)
