"""A setting that names another store takes effect or is refused, however late it comes."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import product
from types import SimpleNamespace
from uuid import uuid4

import pytest
from celery import Celery, group
from celery.backends.base import DisabledBackend
from celery.exceptions import ImproperlyConfigured
from kombu import pools

from kvorum import Client
from kvorum.integrations import stores
from kvorum.integrations.celery import Entries, configure, store_names
from kvorum.testing import Factory

pytestmark = pytest.mark.realtime

NAMES = ("kvorum_url", "broker_url", "broker_write_url", "result_backend")
USES = {
    "nothing": lambda app: None,
    "a setting": lambda app: app.conf.timezone,
    "the backend": lambda app: app.AsyncResult("id").state,
    "the pool": lambda app: app.producer_pool,
    "a task": lambda app: app.send_task("first"),
}


class Stores:
    """The prefixes "real" and "test" stand for two stores. Each application gets new ones."""

    def __init__(self, db: Client, endpoint: str) -> None:
        self.db, self._endpoint, self._apps = db, endpoint, list[Celery]()

    def make_app(self, way: str, namespace: str | None = None) -> Celery:
        self.close()
        self._run = uuid4().hex
        url, app = self.get_url("real"), Celery(set_as_current=False)
        self._apps.append(app)
        settings = {
            "configure": {},
            "URLs": {"broker_url": url, "result_backend": url},
            "kvorum_url": dict.fromkeys(NAMES[1::2], "kvorum://") | {"kvorum_url": url},
        }[way]
        if namespace:
            settings = {f"{namespace}_{name.upper()}": value for name, value in settings.items()}
        self.settings = SimpleNamespace(**settings)
        app.config_from_object(self.settings, namespace=namespace)
        if way == "configure":
            configure(app, url)
        return app

    def get_url(self, name: str) -> str:
        return f"kvorum://{self._endpoint}/{self._run}/{name}/"

    def count(self, name: str, kind: str) -> int:
        return self.db.count(prefix=f"{self._run}/{name}/celery/{kind}/")

    def close(self) -> None:
        """Leave the process as if it had never used Celery."""
        while self._apps:
            self._apps.pop().close()
        for key in [key for key in stores._shared_clients if self._endpoint in str(key)]:
            stores._shared_clients.pop(key).close()
        store_names._unnamed_broker_stores.clear()
        pools.reset()


@pytest.fixture
def two(kvorum_factory: Factory) -> Iterator[Stores]:
    gc.collect()  # the applications of other tests may also have the broker kvorum://
    with (
        kvorum_factory.member() as member,
        Client(member.url) as db,
        closing(Stores(db, member.endpoint)) as both,
    ):
        yield both


def try_to_send(app: Celery) -> bool:
    with suppress(ImproperlyConfigured, SystemExit):
        app.backend.mark_as_done(app.send_task("second").id, None)
        return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("namespace", [None, "CELERY"])
@pytest.mark.parametrize("way", ["configure", "URLs", "kvorum_url"])
def test_later_setting_takes_effect_or_is_refused(
    two: Stores, way: str, namespace: str | None
) -> None:
    for use, name in product(USES, NAMES):
        if (way, use, name) == ("URLs", "nothing", "kvorum_url"):
            continue  # this gives beat its own store
        app = two.make_app(way, namespace)
        USES[use](app)
        before, url = two.count("real", "bodies"), two.get_url("test")
        app.conf[name] = url
        is_sent = try_to_send(app)
        is_shadowed = namespace and hasattr(two.settings, f"{namespace}_{name.upper()}")
        if is_sent and is_shadowed and getattr(app.conf, name) != url:
            continue  # before Celery 5.7, the user's own setting with a prefix wins
        kind = "results" if name == "result_backend" else "bodies"
        assert two.count("test", kind) == is_sent, (use, name)
        if not is_sent:
            assert two.count("real", "bodies") == before, (use, name)


@pytest.mark.parametrize("way", ["URLs", "kvorum_url"])
def test_change_before_the_first_use_takes_effect(two: Stores, way: str) -> None:
    app = two.make_app(way)
    names = ["kvorum_url"] if way == "kvorum_url" else ["broker_url", "result_backend"]
    app.conf.finalize().update(dict.fromkeys(names, two.get_url("test")))
    assert try_to_send(app)
    assert (two.count("test", "bodies"), two.count("test", "results")) == (1, 1)


@pytest.mark.parametrize(
    ("way", "name"),
    [
        ("URLs", "CELERY_BROKER_URL"),
        ("URLs", "CELERY_KVORUM_URL"),
        ("kvorum_url", "CELERY_KVORUM_URL"),
    ],
)
def test_refusal_lasts_while_djangos_settings_are_overridden(
    two: Stores, way: str, name: str
) -> None:
    app = two.make_app(way, "CELERY")
    assert try_to_send(app)
    setattr(two.settings, name, two.get_url("test"))
    with pytest.raises(ImproperlyConfigured, match="broker_url"):
        group(app.signature("part"), app=app).delay()
    setattr(two.settings, name, two.get_url("real"))
    assert try_to_send(app)
    assert two.count("real", "bodies") == 2


def test_later_variable_is_refused(two: Stores, monkeypatch: pytest.MonkeyPatch) -> None:
    app = two.make_app("URLs")
    assert try_to_send(app)
    monkeypatch.setenv("CELERY_BROKER_URL", two.get_url("test"))
    assert not try_to_send(app)


def test_entries_refuse_a_store_that_the_broker_ignores(two: Stores) -> None:
    app = two.make_app("configure")
    app.conf.finalize().kvorum_url = two.get_url("test")
    with pytest.raises(ImproperlyConfigured, match="but kvorum_url names"):
        Entries(app)


def test_explicit_connection_may_go_to_another_store(two: Stores) -> None:
    app = two.make_app("configure")
    with app.connection_for_write(two.get_url("test")) as connection:
        app.send_task("task", connection=connection)
    assert two.count("test", "bodies") == 1


def test_other_brokers_are_left_alone() -> None:
    with Celery(broker="memory://", backend="cache+memory://", set_as_current=False) as app:
        app.send_task("first", queue=(queue := uuid4().hex))
        app.conf.update(broker_url="memory://other", result_backend="disabled")
        app.send_task("second", queue=queue)


def test_other_backends_are_not_looked_up() -> None:
    class OwnBackend(Celery):
        def _get_backend(self) -> DisabledBackend:
            return DisabledBackend(self)

    with OwnBackend(broker="memory://", backend="own://", set_as_current=False) as app:
        app.send_task("task", queue=uuid4().hex)


def test_task_can_be_sent_while_another_thread_loads_the_settings() -> None:
    with Celery(broker="memory://", set_as_current=False) as app:
        app.configured = True  # Celery sets this before the settings are in place
        app.send_task("task", queue=uuid4().hex)
