"""A generated model is read back equal, or it is refused with the name of a field."""

from __future__ import annotations

import dataclasses
import math
from datetime import datetime
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic.alias_generators import to_camel

from kvorum import Client, InvalidValue

pytestmark = pytest.mark.realtime

FINITE = st.floats(allow_nan=False, allow_infinity=False)
ORDINARY: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (int, st.integers()),
    (float, FINITE),
    (str, st.text()),
    (datetime, st.datetimes()),
    (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (dict[int, float], st.dictionaries(st.integers(-9, 9), FINITE, max_size=2)),
]
UNUSUAL_FLOATS = st.sampled_from([math.nan, math.inf, -math.inf, -0.0, 5e-324])
UNUSUAL: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (float, UNUSUAL_FLOATS),
    (float | None, UNUSUAL_FLOATS),
    (list[float | None], st.lists(UNUSUAL_FLOATS, max_size=2)),
    (pydantic.SecretStr, st.just(pydantic.SecretStr("hunter2"))),
    (bytes, st.binary()),
    (Any, st.sampled_from([(1, 2), {1: 2}, {3}, b"a", object(), datetime(2027, 1, 1)])),
]
Fields = list[tuple[str, Any, Any]]


def make_pydantic(fields: Fields, data: st.DataObject) -> Any:
    config = pydantic.ConfigDict(
        alias_generator=data.draw(st.sampled_from([None, to_camel])),
        extra=data.draw(st.sampled_from(["forbid", "ignore", "allow"])),
        ser_json_inf_nan=data.draw(st.sampled_from(["null", "constants"])),
    )

    class Base(pydantic.BaseModel):
        model_config = config

        @pydantic.computed_field
        @property
        def total(self) -> int:
            return 1

    definitions: dict[str, Any] = {}
    for name, kind, _ in fields:
        alias = {"alias": f"{name}_alias"} if data.draw(st.booleans()) else {}
        definitions[name] = kind, pydantic.Field(default=None, **alias)
    model = pydantic.create_model("Model", __base__=Base, **definitions)
    return model(**{model.model_fields[name].alias or name: value for name, _, value in fields})


def make_dataclass(fields: Fields, _: st.DataObject) -> Any:
    model = dataclasses.make_dataclass("Model", [field[:2] for field in fields])
    return model(*(field[2] for field in fields))


def make_struct(fields: Fields, data: st.DataObject) -> Any:
    rename = data.draw(st.sampled_from([None, "camel"]))
    model = msgspec.defstruct("Model", [field[:2] for field in fields], rename=rename)
    return model(*(field[2] for field in fields))


@pytest.mark.parametrize("make", [make_pydantic, make_dataclass, make_struct])
@settings(deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data())
def test_value_comes_back_equal_or_is_refused(db: Client, make: Any, data: st.DataObject) -> None:
    kinds = {f"plain_{n}": data.draw(st.sampled_from(ORDINARY)) for n in range(2)}
    if data.draw(st.booleans()):
        kinds["odd_one"] = data.draw(st.sampled_from(UNUSUAL))
    value = make([(name, kind, data.draw(values)) for name, (kind, values) in kinds.items()], data)
    typed, error = db.typed(type(value)), ""
    try:
        typed.put("value", value)
    except InvalidValue as refusal:
        error = str(refusal)
    if error:
        assert "odd_one" in error or "oddOne" in error
        assert "hunter2" not in error
        return
    stored = typed.get("value").value
    for name in kinds:
        old, new = getattr(value, name), getattr(stored, name)
        assert old == new or ("nan" in repr(old) and repr(old) == repr(new))


def test_errors_name_the_field(db: Client) -> None:
    class Login(pydantic.BaseModel):
        password: pydantic.SecretStr

    class Settings(pydantic.BaseModel):
        logins: list[Login]

    with pytest.raises(InvalidValue, match=r"Settings\.logins\[0\]\.password is a secret"):
        db.typed(Settings).put("a", Settings(logins=[Login(password="a")]))
    with pytest.raises(TypeError, match=r"json\.dumps.* db\.typed"):
        db.put("a", {})
    assert db.get("a") is None


def test_field_that_is_not_compared_cannot_change(db: Client) -> None:
    model = dataclasses.make_dataclass(
        "Job", [("limit", float | None, dataclasses.field(compare=False))]
    )
    with pytest.raises(InvalidValue, match=r"Job\.limit would come back as NoneType"):
        db.typed(model).put("a", model(math.inf))
