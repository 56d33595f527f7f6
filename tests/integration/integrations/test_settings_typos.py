"""A typo never resets a live setting, and JSON means the same however it was saved."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from queue import SimpleQueue
from string import ascii_lowercase
from typing import Any

import msgspec
import pydantic
import pytest
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from harness.polling import HANG_SECONDS
from kvorum import Client, Entry, InvalidValue
from kvorum.integrations._unknown_fields import find_unknown_fields, is_typo
from kvorum.integrations.settings import live
from kvorum.testing import Factory


@dataclass
class Plain:
    page_size: int = 20
    one: Plain | None = None
    many: list[Plain] = field(default_factory=list)
    by_id: dict[int, Plain] = field(default_factory=dict)


class Struct(msgspec.Struct, rename="camel", tag=True):
    page_size: int = 20
    one: Struct | None = None
    many: tuple[Struct, ...] = ()
    by_id: dict[int, Struct] = {}


class Model(pydantic.BaseModel):
    page_size: int = 20
    one: Model | None = None
    many: list[Model] = []
    by_id: dict[int, Model] = {}


class CamelModel(pydantic.BaseModel, alias_generator=to_camel):
    """Its aliases also apply to the dataclass."""

    page_size: int = 20
    one: Plain | None = None
    many: list[CamelModel] = []
    by_id: dict[int, CamelModel] = {}


class Flags(TypedDict, total=False):
    maintenance: bool
    plain: Plain


@dataclass
class PlainWithFlags:
    flags: list[Flags]


class ModelWithFlags(pydantic.BaseModel):
    flags: list[Flags]


def make_entry(raw: bytes, model: Any) -> Entry[Any]:
    return Entry("app", raw, 1, 1, 1, 0, model)


def find(model: Any, document: object) -> list[tuple[str, str]]:
    value = make_entry(json.dumps(document).encode(), model).value
    return list(find_unknown_fields(document, value, model))


@pytest.mark.parametrize("model", [Plain, Struct, Model, CamelModel])
def test_fields_are_checked_at_any_depth(model: Any, seed: int) -> None:
    is_camel, rng = model in (Struct, CamelModel), random.Random(seed)
    size, by_id = ("pageSize", "byId") if is_camel else ("page_size", "by_id")
    typos = ["page_sise", "PAGE_SIZE", "page-size", "page_size" if is_camel else "pageSize"]
    for _ in range(50):
        typo = rng.choice(typos)
        document, expected = rng.choice(
            [
                ({size: 20}, {}),
                ({typo: 1}, {typo: size}),
                ({typo: 1, size: 1}, {typo: ""}),
                ({"color": 1}, {"color": ""}),
            ]
        )
        for _ in range(rng.randrange(4)):
            document, step = rng.choice(
                [
                    ({"one": document}, "one"),
                    ({"many": [{}, document]}, "many[1]"),
                    ({by_id: {"9": {}, "7": document}}, f"{by_id}['7']"),
                ]
            )
            expected = {f"{step}.{path}": name for path, name in expected.items()}
        assert dict(find(model, document)) == expected, document


def test_typed_dicts_are_checked() -> None:
    assert find(Flags, {"maintenance": True}) == []
    assert find(Flags, {"maintenence": True}) == [("['maintenence']", "maintenance")]
    assert find(Flags, {"removed": {"page_sise": 1}, "plain": {}}) == [("['removed']", "")]
    for model in (PlainWithFlags, ModelWithFlags):
        found = find(model, {"flags": [{"maintenence": True}]})
        assert found == [("flags[0]['maintenence']", "maintenance")]


def test_struct_tag_is_known() -> None:
    assert find(Struct, {"type": "Struct"}) == []


def test_pydantic_aliases_are_known() -> None:
    class Aliased(pydantic.BaseModel):
        limit: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("quota", "quotas"))
        host: str = pydantic.Field("", validation_alias=pydantic.AliasPath("hosts", 0))
        type: dict[str, str] = {"type": "model-fields"}

    class ByName(Aliased, populate_by_name=True):
        pass

    assert find(Aliased, {"quotas": 1, "hosts": ["a"]}) == []
    assert find(Aliased, {"qouta": 1}) == [("qouta", "quota")]
    assert find(Aliased, {"limit": 1}) == [("limit", "quota")]
    assert find(ByName, {"limit": 1}) == []
    assert find(pydantic.RootModel[list[Aliased]], [{"limit": 1}]) == [("[0].limit", "quota")]


def test_allowed_extras_can_still_be_typos() -> None:
    class Open(CamelModel, extra="allow"):
        pass

    assert find(Open, {"color": 1}) == []
    assert find(Open, {"page_size": 1}) == [("page_size", "pageSize")]


def test_former_name_that_a_validator_accepts_is_not_a_typo() -> None:
    class Renamed(pydantic.BaseModel):
        workers: int = 1

        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, data: Any) -> Any:
            return {"workers": data["worker"]}

    assert find(Renamed, {"worker": 5}) == [("worker", "")]


@pytest.mark.parametrize("name", ["maintenance", "debug", "port", "ttl", "max_connections"])
def test_any_single_slip_is_a_typo(name: str) -> None:
    for at in range(len(name)):
        start, letter, rest = name[:at], name[at], name[at + 1 :]
        slips = [start + rest, start + letter * 2 + rest, start + rest[:1] + letter + rest[1:]]
        slips += [start + other + rest for other in ascii_lowercase]
        assert [slip for slip in slips if not is_typo(slip, name)] == []


@pytest.mark.parametrize("names", ["maintainence maintenance", "max_retrys max_retries"])
def test_common_misspellings_are_typos(names: str) -> None:
    assert is_typo(*names.split())


@pytest.mark.parametrize(
    "names",
    [
        "min_connections max_connections",
        "read_timeout write_timeout",
        "feature_a feature_b",
        "api_v2 api_v3",
        "server server2",
        "host port",
        "enabled disabled",
        "internal_url external_url",
        "secure insecure",
        "encrypt decrypt",
        "allowed_hosts disallowed_hosts",
        "subscribe_url unsubscribe_url",
        "connect_timeout connect_timeout_ms",
        "x y",
    ],
)
def test_related_fields_are_not_typos(names: str) -> None:
    first, second = names.split()
    assert not is_typo(first, second)
    assert not is_typo(second, first)


@pytest.mark.parametrize("model", [Plain, Model])
def test_byte_order_mark_is_ignored_and_utf16_is_named(model: Any) -> None:
    text = '{"page_size": 50}\r\n'
    entry = make_entry(text.encode("utf-8-sig"), model)
    assert (entry.value.page_size, entry.json()) == (50, {"page_size": 50})
    for encoding in ("utf-16", "utf-16-le", "utf-16-be"):
        entry = make_entry(text.encode(encoding), model)
        with pytest.raises(InvalidValue, match=r"'app'.*UTF-16"):
            _ = entry.value
        with pytest.raises(ValueError, match="UTF-16"):
            entry.json()


@pytest.fixture
def db(kvorum_factory: Factory) -> Iterator[Client]:
    with kvorum_factory.member() as member, Client(member.endpoint) as client:
        yield client


@pytest.mark.realtime
def test_typo_is_rejected_and_other_fields_are_logged(
    db: Client, caplog: pytest.LogCaptureFixture
) -> None:
    news = SimpleQueue[Any]()
    db.put("app", '{"page_size": 50}'.encode("utf-8-sig"))
    with live(db, "app", Plain, default=Plain(), on_change=news.put, on_invalid=news.put) as app:
        db.put("app", '{"page_sise": 60}')
        assert "'page_sise' (did you mean 'page_size'?)" in str(news.get(timeout=HANG_SECONDS))
        with live(db, "app", Plain, default=Plain()) as restarted:
            assert app.value == restarted.value == Plain(50)
        db.put("app", '{"page_size": 70, "token": "hunter2"}')
        assert news.get(timeout=HANG_SECONDS) == Plain(70)
    assert "unknown fields in the settings in 'app': 'token'" in caplog.text
    assert "hunter2" not in caplog.text
