"""The data of a feature, which is the same for all stores."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Final, NamedTuple, TypeAlias

from bench.api.features import Feature

Call: TypeAlias = Callable[[], object]

NO_LIMIT: Final = 10**9


@dataclass
class Profile:
    id: int
    biography: str


class Workload(NamedTuple):
    name: str
    value: bytes
    pairs: dict[str, bytes]

    @classmethod
    def of(cls, feature: Feature) -> Workload:
        name, size = feature.name.replace(" ", "-") + ";", feature.value_bytes
        value = b64encode(Random(0).randbytes(size))[:size]
        return cls(name, value, {f"{name}/{number:08}": value for number in range(feature.keys)})


def expect(found: object, expected: object) -> None:
    if found != expected:
        raise SystemExit(f"a call has returned {found!r:.100} instead of {expected!r:.100}")
