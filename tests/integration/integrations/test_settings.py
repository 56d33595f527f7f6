"""Live settings keep their last valid value, on each kind of server."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any
from uuid import uuid4

import msgspec
import pydantic
import pytest

from kvorum import AsyncClient, Client, Unfit
from kvorum.integrations.settings import live
from kvorum.testing import Cluster
from tests.harness.member import Member
from tests.harness.project import ROOT

WAIT = 30


class Model(pydantic.BaseModel):
    size: int


class Struct(msgspec.Struct):
    size: int


@dataclass
class Plain:
    size: int


@pytest.fixture
def db(store: Member) -> Iterator[Client]:
    with Client(store.endpoint) as client:
        yield client.namespace(f"{uuid4()}/")


@pytest.mark.parametrize("model", [Model, Struct, Plain])
def test_only_valid_values_are_taken(db: Client, model: Any) -> None:
    news = SimpleQueue[Any]()
    db.put("app", '{"size": 1}')
    with live(db, "app", model, on_change=news.put, on_invalid=news.put) as settings:
        for wrong in (b'{"size": "many"}', b"{", b"\xff", None):
            db.delete("app") if wrong is None else db.put("app", wrong)
            assert isinstance(news.get(timeout=WAIT), Unfit)
            assert settings.value == model(size=1)
        db.put("apple", "another key")
        db.put("app", '{"size": 1}')  # the same settings again are no change
        db.put("app", '{"size": 2}')
        assert news.get(timeout=WAIT) == settings.value == model(size=2)


def test_the_default_applies_while_there_is_no_key(db: Client) -> None:
    news = SimpleQueue[Plain]()
    with pytest.raises(Unfit, match="'app' does not exist"):
        live(db, "app", Plain).acquire()
    with live(db, "app", Plain, default=Plain(0), on_change=news.put) as settings:
        assert settings.value == Plain(0)
        db.put("app", '{"size": 1}')
        db.delete("app")
        assert [news.get(timeout=WAIT) for _ in range(2)] == [Plain(1), Plain(0)]


def test_a_program_that_starts_late_finds_the_last_valid_value(db: Client) -> None:
    db.put("app", "wrong")
    with pytest.raises(Unfit, match="does not match"):
        live(db, "app", Plain).acquire()
    for value in ('{"size": 1}', '{"size": 2}', "wrong", "still wrong"):
        db.put("app", value)
    errors: list[Unfit] = []
    with live(db, "app", Plain, default=Plain(0), on_invalid=errors.append) as settings:
        assert (settings.value, len(errors)) == (Plain(2), 1)
    db.cluster.compact(db.revision())
    with live(db, "app", Plain, default=Plain(0)) as settings:
        assert settings.value == Plain(0)


@pytest.mark.slow
def test_changes_arrive_after_servers_and_hooks_fail(kvorum_cluster: Cluster) -> None:
    async def follow() -> None:
        news = asyncio.Queue[Plain]()

        def hook(value: Plain) -> None:
            news.put_nowait(value)
            raise RuntimeError("a bug in the hook")

        async with (
            AsyncClient(kvorum_cluster.endpoints, timeout=WAIT) as db,
            live(db, "app", Plain, default=Plain(0), on_change=hook) as settings,
        ):
            for size, member in enumerate(kvorum_cluster.members[:2], 1):
                member.kill()
                assert settings.value == Plain(size - 1)
                await db.put("app", f'{{"size": {size}}}', retry=True)
                assert await asyncio.wait_for(news.get(), WAIT) == Plain(size)
                member.restart()

    asyncio.run(follow())


@pytest.mark.slow
def test_the_examples_for_fastapi_and_django_serve_requests(store_of_ours: Member) -> None:
    page = (ROOT / "docs" / "settings.md").read_text()
    program = "".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL))
    program += """
import asyncio, django.conf
django.conf.settings.configure()
db.put("limits", '{"page_size": 7}')
print(page_size_view(HttpRequest()).content.decode())

async def ask():
    async def send(message):
        print(message.get("body", b"").decode(), end="")
    async with app.router.lifespan_context(app):
        scope = dict(type="http", method="GET", path="/page-size", headers=[], query_string=b"")
        await app(scope, None, send)
asyncio.run(ask())
"""
    environment = {"ETCDCTL_ENDPOINTS": store_of_ours.endpoint}
    printed = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert printed.endswith('{"page_size": 7}\n7')


def test_importing_kvorum_loads_no_integration() -> None:
    program = "import sys, kvorum.integrations; from kvorum import *; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    unwanted = ("kvorum.integrations.", "celery", "apscheduler", "torch", "pydantic", "etcd3")
    assert [name for name in loaded if name.startswith(unwanted)] == []
