"""Tests that live settings keep their last valid value. The tests run against both Kvorum and
etcd."""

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

from harness.member_process import MemberProcess
from harness.user_project import ROOT
from kvorum import AsyncClient, Client, InvalidValue
from kvorum.integrations.settings import live
from kvorum.testing import Cluster

pytestmark = pytest.mark.realtime

TIMEOUT_SECONDS = 30


class PydanticSettings(pydantic.BaseModel):
    size: int


class MsgspecSettings(msgspec.Struct):
    size: int


@dataclass
class DataclassSettings:
    size: int


@pytest.fixture
def db(store: MemberProcess) -> Iterator[Client]:
    with Client(store.endpoint) as client:
        yield client.namespace(f"{uuid4()}/")


@pytest.mark.parametrize("model", [PydanticSettings, MsgspecSettings, DataclassSettings])
def test_only_valid_values_are_applied(db: Client, model: Any) -> None:
    updates = SimpleQueue[Any]()
    db.put("app", '{"size": 1}')
    with live(db, "app", model, on_change=updates.put, on_invalid=updates.put) as settings:
        for invalid in (b'{"size": "many"}', b"{", b"\xff", None):
            db.delete("app") if invalid is None else db.put("app", invalid)
            assert isinstance(updates.get(timeout=TIMEOUT_SECONDS), InvalidValue)
            assert settings.value == model(size=1)
        db.put("apple", "another key")
        db.put("app", '{"size": 1}')  # identical settings do not trigger on_change
        db.put("app", '{"size": 2}')
        assert updates.get(timeout=TIMEOUT_SECONDS) == settings.value == model(size=2)


def test_default_applies_while_key_is_missing(db: Client) -> None:
    updates = SimpleQueue[DataclassSettings]()
    with pytest.raises(InvalidValue, match="'app' does not exist"):
        live(db, "app", DataclassSettings).acquire()
    with live(
        db, "app", DataclassSettings, default=DataclassSettings(0), on_change=updates.put
    ) as settings:
        assert settings.value == DataclassSettings(0)
        db.put("app", '{"size": 1}')
        db.delete("app")
        assert [updates.get(timeout=TIMEOUT_SECONDS) for _ in range(2)] == [
            DataclassSettings(1),
            DataclassSettings(0),
        ]


def test_startup_finds_last_valid_value_in_history(db: Client) -> None:
    db.put("app", "wrong")
    with pytest.raises(InvalidValue, match="does not match"):
        live(db, "app", DataclassSettings).acquire()
    for value in ('{"size": 1}', '{"size": 2}', "wrong", "still wrong"):
        db.put("app", value)
    errors: list[InvalidValue] = []
    with live(
        db, "app", DataclassSettings, default=DataclassSettings(0), on_invalid=errors.append
    ) as settings:
        assert (settings.value, len(errors)) == (DataclassSettings(2), 1)
    db.cluster.compact(db.revision())
    with live(db, "app", DataclassSettings, default=DataclassSettings(0)) as settings:
        assert settings.value == DataclassSettings(0)


@pytest.mark.slow
def test_changes_arrive_after_servers_and_hooks_fail(kvorum_cluster: Cluster) -> None:
    async def watch_through_failures() -> None:
        updates = asyncio.Queue[DataclassSettings]()

        def failing_hook(value: DataclassSettings) -> None:
            updates.put_nowait(value)
            raise RuntimeError("a bug in the hook")

        async with (
            AsyncClient(kvorum_cluster.endpoints, timeout=TIMEOUT_SECONDS) as db,
            live(
                db, "app", DataclassSettings, default=DataclassSettings(0), on_change=failing_hook
            ) as settings,
        ):
            for size, member in enumerate(kvorum_cluster.members[:2], 1):
                member.kill()
                assert settings.value == DataclassSettings(size - 1)
                await db.put("app", f'{{"size": {size}}}', retry=True)
                assert await asyncio.wait_for(updates.get(), TIMEOUT_SECONDS) == DataclassSettings(
                    size
                )
                member.restart()

    asyncio.run(watch_through_failures())


@pytest.mark.slow
def test_fastapi_and_django_examples_serve_requests(shared_server_kvorum: MemberProcess) -> None:
    page = (ROOT / "docs" / "guide/watches.md").read_text()
    script = "".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL))
    script += """
import asyncio, time, django.conf
django.conf.settings.configure()
db.put("limits", '{"page_size": 7}')
while limits.value.page_size != 7:
    time.sleep(0.01)
print(page_size_view(HttpRequest()).content.decode())

async def send_request():
    async def send(message):
        print(message.get("body", b"").decode(), end="")
    async with app.router.lifespan_context(app):
        scope = dict(type="http", method="GET", path="/page-size", headers=[], query_string=b"")
        await app(scope, None, send)
asyncio.run(send_request())
"""
    environment = {"ETCDCTL_ENDPOINTS": shared_server_kvorum.endpoint}
    output = subprocess.check_output(
        [sys.executable, "-c", script], env=environment, text=True, timeout=120
    )
    assert output.endswith('{"page_size": 7}\n7')


def test_importing_kvorum_loads_no_integration() -> None:
    script = "import sys, kvorum.integrations; from kvorum import *; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    forbidden = ("kvorum.integrations.", "celery", "apscheduler", "torch", "pydantic", "etcd3")
    assert [name for name in loaded if name.startswith(forbidden)] == []
