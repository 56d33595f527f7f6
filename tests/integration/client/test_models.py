"""Values that are models: the same in everything that reads or writes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgspec
import pydantic
import pytest

from kvorum import AsyncClient, Client, Key, Put, Transaction, Unfit
from tests.harness.loops import story
from tests.harness.member import Member


@dataclass
class Plain:
    name: str
    age: int = 0


class Struct(msgspec.Struct):
    name: str
    age: int = 0


class Model(pydantic.BaseModel):
    name: str
    age: int = 0


@pytest.mark.parametrize("kind", [Plain, Struct, Model])
def test_models_go_there_and_back(db: Client, kind: Any) -> None:
    users = db.typed(kind)
    ada, bob = kind(name="Ada", age=36), kind(name="Bob")
    with users.watch() as changes, users.mirror() as known:
        users.put("ada", ada)
        change = changes.wait(5)
        assert change.entry is not None
        assert change.entry.value == ada
        assert users.get("ada", default=bob).value == ada
        assert users.get("bob", default=bob).value == bob
        made = users.commit(Put("bob", bob), when=Key("bob").missing)
        known.wait(made.revision)
        assert [entry.value for entry in known.values()] == [ada, bob]
    assert [entry.value for entry in users.range()] == [ada, bob]
    assert users.commit(when=Key("bob").missing, otherwise=()).found == {}
    with users.announce("eve", ada) as me:
        me.update(bob)
        assert users.get("eve", default=ada).value == bob
    assert db.get("ada", default="").json() == {"name": "Ada", "age": 36}


def rename(tx: Transaction[Plain], key: str, name: str) -> str:
    found = tx.get(key, default=Plain("nobody")).value
    tx.put(key, Plain(name, found.age + 1))
    tx.put(f"{key}/before", found)
    return tx.get(key, default=found).value.name


def test_transactions_have_them(db: Client) -> None:
    users = db.typed(Plain)
    assert users.transact(rename, "ada", "Ada") == "Ada"
    assert users.transact(rename, "ada", "Augusta") == "Augusta"
    assert users.get("ada/before", default=Plain("")).value == Plain("Ada", 1)


def test_what_does_not_fit_ends_nothing(db: Client) -> None:
    users = db.typed(Plain)
    with users.watch() as changes, users.mirror() as known:
        db.put("bob", '{"name": 5}')
        users.put("ada", Plain("Ada"))
        wrong, right = changes.wait(5).entry, changes.wait(5).entry
        assert wrong is not None
        assert right is not None
        with pytest.raises(Unfit, match="'bob'"):
            print(wrong.value)
        assert wrong.text == '{"name": 5}'
        assert right.value == Plain("Ada")
        known.wait()
        with pytest.raises(Unfit, match="'bob'"):
            print(known["bob"].value)
        assert known["ada"].value == Plain("Ada")


def test_only_models_are_written(db: Client) -> None:
    users = db.typed(Plain)
    with pytest.raises(TypeError, match="Plain"):
        users.put("ada", "text")
    with pytest.raises(TypeError, match="text or bytes"):
        db.put("ada", Plain("Ada"))  # type: ignore[arg-type]
    counts = db.typed(dict[str, int])
    counts.put("a", {"b": 1})
    assert counts.get("a", default={}).value == {"b": 1}
    texts = db.typed(str)
    texts.put("a", "b")
    assert texts.get("a", default="").value == "b"


def test_who_leads_is_no_model(db: Client) -> None:
    users = db.typed(Plain)
    with users.lead("l", value="here"), users.leaders("l") as leaders:
        leader = leaders.wait(5)
        assert leader is not None
        assert leader.value == b"here"


@story
async def test_the_async_form(server: Member) -> None:
    async with AsyncClient(server.endpoint) as db:
        users = db.namespace("async/").typed(Plain)
        await users.put("ada", Plain("Ada"))
        assert [entry.value async for entry in users.range()] == [Plain("Ada")]
