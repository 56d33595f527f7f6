"""Tests that typed values work the same way in every read and write operation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgspec
import pydantic
import pytest

from harness.async_runner import async_test
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS
from kvorum import AsyncClient, Client, InvalidValue, Key, Put, Transaction

pytestmark = pytest.mark.realtime


@dataclass
class DataclassUser:
    name: str
    age: int = 0


class MsgspecUser(msgspec.Struct):
    name: str
    age: int = 0


class PydanticUser(pydantic.BaseModel):
    name: str
    age: int = 0


@pytest.mark.parametrize("model_type", [DataclassUser, MsgspecUser, PydanticUser])
def test_models_round_trip(db: Client, model_type: Any) -> None:
    users = db.typed(model_type)
    ada, bob = model_type(name="Ada", age=36), model_type(name="Bob")
    with users.watch() as changes, users.mirror() as mirror:
        users.put("ada", ada)
        change = changes.wait(HANG_SECONDS)
        assert change.entry is not None
        assert change.entry.value == ada
        assert users.get("ada", default=bob).value == ada
        assert users.get("bob", default=bob).value == bob
        result = users.commit(Put("bob", bob), when=Key("bob").missing)
        mirror.wait(result.revision)
        assert [entry.value for entry in mirror.values()] == [ada, bob]
    assert [entry.value for entry in users.range()] == [ada, bob]
    assert users.commit(when=Key("bob").missing, otherwise=()).found == {}
    with users.announce("eve", ada) as registration:
        registration.update(bob)
        assert users.get("eve", default=ada).value == bob
    assert db.get("ada", default="").json() == {"name": "Ada", "age": 36}


def rename_user(tx: Transaction[DataclassUser], key: str, name: str) -> str:
    user = tx.get(key, default=DataclassUser("nobody")).value
    tx.put(key, DataclassUser(name, user.age + 1))
    tx.put(f"{key}/before", user)
    return tx.get(key, default=user).value.name


def test_transactions_support_models(db: Client) -> None:
    users = db.typed(DataclassUser)
    assert users.transact(rename_user, "ada", "Ada") == "Ada"
    assert users.transact(rename_user, "ada", "Augusta") == "Augusta"
    assert users.get("ada/before", default=DataclassUser("")).value == DataclassUser("Ada", 1)


def test_invalid_value_does_not_end_watch_or_mirror(db: Client) -> None:
    users = db.typed(DataclassUser)
    with users.watch() as changes, users.mirror() as mirror:
        db.put("bob", '{"name": 5}')
        users.put("ada", DataclassUser("Ada"))
        invalid, valid = changes.wait(HANG_SECONDS).entry, changes.wait(HANG_SECONDS).entry
        assert invalid is not None
        assert valid is not None
        with pytest.raises(InvalidValue, match="'bob'"):
            print(invalid.value)
        assert invalid.text == '{"name": 5}'
        assert valid.value == DataclassUser("Ada")
        mirror.wait()
        with pytest.raises(InvalidValue, match="'bob'"):
            print(mirror["bob"].value)
        assert mirror["ada"].value == DataclassUser("Ada")


def test_put_accepts_only_declared_type(db: Client) -> None:
    users = db.typed(DataclassUser)
    with pytest.raises(TypeError, match="DataclassUser"):
        users.put("ada", "text")
    with pytest.raises(TypeError, match="text or bytes"):
        db.put("ada", DataclassUser("Ada"))
    counts = db.typed(dict[str, int])
    counts.put("a", {"b": 1})
    assert counts.get("a", default={}).value == {"b": 1}
    texts = db.typed(str)
    texts.put("a", "b")
    assert texts.get("a", default="").value == "b"


def test_leader_value_is_not_decoded_as_model(db: Client) -> None:
    users = db.typed(DataclassUser)
    with users.lead("l", value="here"), users.leaders("l") as leaders:
        leader = leaders.wait(HANG_SECONDS)
        assert leader is not None
        assert leader.value == b"here"


@async_test
async def test_async_client_supports_models(server: MemberProcess) -> None:
    async with AsyncClient(server.endpoint) as db:
        users = db.namespace("async/").typed(DataclassUser)
        await users.put("ada", DataclassUser("Ada"))
        assert [entry.value async for entry in users.range()] == [DataclassUser("Ada")]
