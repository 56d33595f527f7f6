"""Django's cache. A value such as ``"LARGE 1"`` stands for one that is stored in parts."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Any, NamedTuple
from unittest.mock import patch

from asgiref.sync import ThreadSensitiveContext

from harness.faults import Bug, Call, Feature, Model, Scenario, me, other
from kvorum._toolkit import cache_eviction
from kvorum._toolkit.cache_space import Kind
from kvorum._toolkit.layouts.cache import get_size_key
from kvorum._toolkit.space import get_usage
from kvorum.integrations.django.cache import KvorumCache

KEYS = ("a", "b", "c")
PADDING = " " * 1_500_000
MINUTES = 100
"""A timeout that only ends during ``outlive``."""
YEARS = 10 * 365 * 86_400

Outcomes = Iterator[tuple[Any, Any]]


class Item(NamedTuple):
    value: Any
    timeout: int | None
    created_at: float


class State(frozenset[tuple[str, Item]]):
    def get(self, key: str) -> Item | None:
        return dict(self).get(key)

    def without(self, keys: Iterable[str]) -> State:
        return State((key, item) for key, item in self if key not in keys)

    def put(self, key: str, item: Item) -> State:
        return State(self.without([key]) | {(key, item)})


def is_full(call: Call) -> bool:
    return "no-space" in call.fault or "quota" in call.fault


class CacheModel(Model):
    initial = State()

    def get(self, state: State, call: Call, key: str) -> Outcomes:
        yield state, (item := state.get(key)) and item.value

    def get_many(self, state: State, call: Call) -> Outcomes:
        yield state, {key: item.value for key, item in state}

    def has_key(self, state: State, call: Call, key: str) -> Outcomes:
        yield state, state.get(key) is not None

    def set(self, state: State, call: Call, key: str, value: Any, timeout: Any = None) -> Outcomes:
        created_at = old.created_at if (old := state.get(key)) else call.ended_at
        yield state.put(key, Item(value, timeout, created_at)), None
        if is_full(call):
            yield state.without([key]), None

    def set_many(self, state: State, call: Call, keys: str, value: Any) -> Outcomes:
        if is_full(call):
            yield state.without(keys), list(keys)
        for key in keys:
            state, _ = next(self.set(state, call, key, value))
        yield state, []

    def add(self, state: State, call: Call, key: str, value: Any) -> Outcomes:
        if state.get(key) or is_full(call):
            yield state, False
        if not state.get(key):
            yield state.put(key, Item(value, None, call.ended_at)), True

    def incr(self, state: State, call: Call, key: str, delta: int = 1) -> Outcomes:
        if item := state.get(key):
            yield state.put(key, item._replace(value=item.value + delta)), item.value + delta
        else:
            yield state, ValueError

    def decr(self, state: State, call: Call, key: str) -> Outcomes:
        return self.incr(state, call, key, -1)

    def touch(self, state: State, call: Call, key: str, timeout: int | None) -> Outcomes:
        if item := state.get(key):
            yield state.put(key, item._replace(timeout=timeout)), True
        if not item or is_full(call):
            yield state.without([key]), False

    def delete(self, state: State, call: Call, key: str) -> Outcomes:
        yield state.without([key]), state.get(key) is not None
        if "rival" in call.fault and "+" in call.fault:
            yield state, True  # after a loss, nothing shows which of two calls has deleted it

    def delete_many(self, state: State, call: Call, keys: Iterable[str]) -> Outcomes:
        yield state.without(keys), None
        old = [key for key, item in state if key in keys and item.created_at < call.started_at]
        yield state.without(old), None

    def clear(self, state: State, call: Call) -> Outcomes:
        return self.delete_many(state, call, KEYS)

    def outlive(self, state: State, call: Call) -> Outcomes:
        yield state.without([key for key, item in state if item.timeout == MINUTES]), None

    def list_strays(self, state: State, call: Call) -> Outcomes:
        yield state, []

    def lease_ended(self, state: State, who: str, keys: tuple[str, ...]) -> Iterator[State]:
        names = {key.rpartition("/")[2] for key in keys if "/entries/" in f"/{key}"}
        hashes = {key: blake2b(f":1:{key}".encode(), digest_size=16).hexdigest() for key in KEYS}
        is_over = "django/cache/generation" in keys
        yield state.without([key for key in KEYS if is_over or hashes[key] in names])

    def restored(self, state: State, backup: State) -> Iterator[State]:
        yield State()


def pad(value: Any) -> Any:
    return value + PADDING if str(value).startswith("LARGE") else value


def strip(value: Any) -> Any:
    return value.removesuffix(PADDING) if isinstance(value, str) else value


def list_scenarios(size: str) -> Iterator[Scenario]:
    old, new, newer, rivals = (f"{size} {name}" for name in ("old", "new", "newer", "rival's"))
    stored, started = [other.set("a", old)], [other.set("b", 0)]
    replace, create = [other.set("a", rivals)], [other.add("a", rivals)]
    yield Scenario(f"get {size}", me.get("a"), stored, rival=replace)
    yield Scenario(
        f"set {size}",
        me.set("a", new),
        stored,
        rival=[other.get("a"), *replace],
        after=[me.delete("a")],
    )
    yield Scenario(f"add {size}", me.add("a", new), started, rival=create, after=[me.delete("a")])
    yield Scenario(
        f"touch {size}",
        me.touch("a", MINUTES),
        stored,
        rival=replace,
        after=[me.get("a"), other.outlive()],
    )
    yield Scenario(
        f"delete {size}",
        me.delete("a"),
        stored,
        rival=[other.delete("a"), *create],
        after=[me.set("a", newer)],
        frees=True,
    )
    yield Scenario(
        f"clear {size}",
        me.clear(),
        stored,
        rival=[other.set("c", 1), *replace],
        after=[me.add("a", newer)],
        frees=True,
    )


COUNTING = (other.set("a", 10), other.incr("a"), other.incr("a"))
METHODS = (
    *("get", "get_many", "has_key", "set", "set_many", "add", "incr", "decr", "touch"),
    *("delete", "delete_many", "clear"),
)


class Cache(Feature):
    model = CacheModel()
    exempt = {"validate_key": "sends no request"}
    role = ("django/cache/",)
    permanent_keys = ("django/cache/entries", "django/cache/entries-receipt")
    scenarios = (
        *list_scenarios("small"),
        *list_scenarios("LARGE"),
        Scenario("get_many", me.get_many(), [other.set_many("ab", 1)]),
        Scenario("has_key", me.has_key("a"), [other.set("a", 1)]),
        Scenario("first set", me.set("a", 1), rival=[other.set("b", 2)], after=[me.set("c", 3)]),
        Scenario(
            "set for years",
            me.set("a", 1, YEARS),
            [other.set("b", 0)],
            rival=[other.get("a"), other.delete("a")],
            after=[me.set("a", 2, YEARS), other.clear()],
        ),
        Scenario(
            "set_many",
            me.set_many("ab", 1),
            [other.set("b", 0)],
            rival=[other.delete("a")],
            after=[me.set("b", 2), me.clear()],
        ),
        Scenario(
            "delete_many",
            me.delete_many("ab"),
            [other.set("a", 0)],
            rival=[other.add("b", 1)],
            after=[me.add("a", 2)],
            frees=True,
        ),
        Scenario(
            "first incr",
            me.incr("a"),
            [other.set("a", 10)],
            rival=[other.incr("a", 100)],
            after=[me.set("a", 10)],
            behind=[me.incr("a", 1000), me.decr("a")],
        ),
        Scenario("incr", me.incr("a"), COUNTING, rival=[other.incr("a")], after=[me.incr("a")]),
        Scenario("decr", me.decr("a"), COUNTING, rival=[other.incr("a")], after=[me.incr("a")]),
        Scenario(
            "touch counter",
            me.touch("a", MINUTES),
            COUNTING,
            rival=[other.incr("a")],
            after=[me.touch("a", None), other.outlive()],
        ),
    )
    finally_ = (other.get_many(), other.list_strays(), other.clear())
    classes = (KvorumCache,)
    covered = {f"a{name}": name for name in METHODS}
    bugs = (
        Bug(
            "a write ignores the fence",
            "kvorum.integrations.django.cache_store",
            "run(db, Once(_FENCE, *ops, when=when, otherwise=otherwise, witness=witness).commit)",
            "db.commit(*ops, when=when, otherwise=otherwise, retry=True)",
            found_by="/set small/blocking//late.*",
        ),
        Bug(
            "a new record takes its own write for a step",
            "kvorum.integrations.django.cache_store",
            "self.entry.version + 1",
            "self.entry.version",
            found_by="/decr/blocking//rival",
        ),
        Bug(
            "a deletion leaves the parts",
            "kvorum.integrations.django.cache_store",
            "layout.delete_dependents, fence",
            "lambda start, end: (), fence",
            found_by="/clear LARGE/blocking",
        ),
    )

    async def open(self) -> None:
        self.cache = KvorumCache(self.url, {})
        self.store = self.cache._store._db
        await self.has_key("a")

    async def close(self) -> None:
        self.store.close()

    async def _call(self, name: str, *args: Any) -> Any:
        if not self.is_async:
            return getattr(self.cache, name)(*args)
        async with ThreadSensitiveContext():  # as Django does for each request
            return await getattr(self.cache, f"a{name}")(*args)

    async def get(self, key: str) -> Any:
        return strip(await self._call("get", key))

    async def get_many(self) -> dict[str, Any]:
        return {key: strip(value) for key, value in (await self._call("get_many", KEYS)).items()}

    async def has_key(self, key: str) -> bool:
        return await self._call("has_key", key)

    async def set(self, key: str, value: Any, seconds: int | None = None) -> None:
        await self._call("set", key, pad(value), seconds)

    async def set_many(self, keys: str, value: Any) -> list[str]:
        return await self._call("set_many", dict.fromkeys(keys, value), None)

    async def add(self, key: str, value: Any) -> bool:
        return await self._call("add", key, pad(value), None)

    async def incr(self, key: str, delta: int = 1) -> int:
        return await self._call("incr", key, delta)

    async def decr(self, key: str) -> int:
        return await self._call("decr", key)

    async def touch(self, key: str, seconds: int | None) -> bool:
        return await self._call("touch", key, seconds)

    async def delete(self, key: str) -> bool:
        return await self._call("delete", key)

    async def delete_many(self, keys: str) -> None:
        await self._call("delete_many", keys)

    async def clear(self) -> None:
        await self._call("clear")

    async def outlive(self) -> None:
        await self.sleep(MINUTES + 1)

    async def list_strays(self) -> list[str]:
        """Return the parts and sizes that would stay, although they belong to no entry."""
        entries = {one.key: one.raw for one in self.store.range(prefix="entries/")}
        sizes = [one for one in self.store.range(prefix="sizes/") if not one.lease]
        parts = [one for one in self.store.range(prefix="parts/") if not one.lease]
        heads = b"".join(entries.values())
        return [one.key for one in sizes if one.key.replace("sizes", "entries") not in entries] + [
            one.key for one in parts if one.key.rpartition("/")[0].encode() not in heads
        ]


PAGE = "." * 2000
"""Makes a value count as large, although it has no parts."""
OLD = {"a": "LARGE old", "b": f"old page{PAGE}"}
"""One request evicts both, because the key of the second follows that of the first."""


class EvictionModel(CacheModel):
    """After a fault, the old values may go at any time, but no other value may."""

    def _evict(self, state: State, keys: str) -> State:
        return state.without([key for key, item in state if key in keys and item.value == OLD[key]])

    def get_many(self, state: State, call: Call) -> Outcomes:
        for keys in ("", "a", "b", "ab"):
            yield from super().get_many(self._evict(state, keys), call)

    def inflate(self, state: State, call: Call, key: str) -> Outcomes:
        yield state, None

    def set_and_evict(self, state: State, call: Call, key: str, value: Any) -> Outcomes:
        return self.set(state if call.fault else self._evict(state, "ab"), call, key, value)


class Eviction(Cache):
    model = EvictionModel()
    forms = ("blocking",)  # the async form runs the same code in a thread
    scenarios = tuple(
        Scenario(
            f"evict while {key} changes",
            me.set_and_evict("c", 1),
            [other.set("b", OLD["b"]), other.set("a", OLD["a"]), other.inflate("a")],
            rival=[other.set(key, OLD[key].replace("old", "new"))],
        )
        for key in OLD
    )
    bugs = (
        Bug(
            "an eviction deletes an entry that has changed",
            "kvorum._toolkit.cache_eviction",
            "one.key.mod_revision == one.revision",
            "one.key.exists",
            found_by="//blocking//rival",
        ),
        Bug(
            "a late eviction deletes an entry that was written again",
            "kvorum._toolkit.cache_eviction",
            "ops, when, (), method=RETRYABLE_TXN",
            "ops, (), (), method=RETRYABLE_TXN",
            found_by="//blocking//late-after-1-steps",
        ),
        Bug(
            "an eviction leaves the size",
            "kvorum._toolkit.cache_eviction",
            "if victim.key in self._sampled:",
            "if False:",
            found_by="//blocking/0",
        ),
        Bug(
            "an eviction leaves the parts",
            "kvorum._toolkit.cache_eviction",
            "if victim.footprint.size > MAX_SMALL_BYTES:",
            "if False:",
            found_by="//blocking/0",
        ),
    )

    async def inflate(self, key: str) -> None:
        """Let an entry stand for a whole quota in the sample, which saves filling the cache."""
        size_key = get_size_key(self.cache._store._make_key(self.cache.make_key(key)))
        self.store.put(size_key, f"{Kind.LARGE.value}{get_usage(self.store).quota}")

    async def set_and_evict(self, key: str, value: Any) -> None:
        """Each trial must send the same requests, so the round does not start at a random key."""
        with patch.object(cache_eviction, "randbelow", return_value=0):
            await self.set(key, value)
