"""The toolkit's two ways to write safely: `Once` and `plan_deletion`."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from importlib import import_module
from itertools import combinations
from typing import Any, NamedTuple

from harness.faults import Bug, Call, Feature, Model, Scenario, me, other, resolve
from kvorum import Delete, Get, Key, Put
from kvorum._toolkit.deletion import plan_deletion
from kvorum._toolkit.lowlevel import run, run_async
from kvorum._toolkit.once import Fence, Once


class Stored(NamedTuple):
    value: str
    creator: Call


class Keys(frozenset[tuple[str, Stored]]):
    """The state: the keys below ``data/``."""

    def get(self, key: str) -> str | None:
        return next((stored.value for name, stored in self if name == key), None)

    def put(self, key: str, value: str, call: Call) -> Keys:
        creator = next((stored.creator for name, stored in self if name == key), call)
        return Keys(self.without(key) | {(key, Stored(value, creator))})

    def without(self, *keys: str) -> Keys:
        return Keys(item for item in self if item[0] not in keys)


Outcomes = Iterator[tuple[Keys, Any]]


class KeysModel(Model):
    initial = Keys()

    def put(self, state: Keys, call: Call, key: str, value: str) -> Outcomes:
        yield state.put(key, value, call), None

    def take(self, state: Keys, call: Call, key: str) -> Outcomes:
        yield state.without(key), state.get(key)

    def take_all(self, state: Keys, call: Call) -> Outcomes:
        yield Keys(), {key: stored.value for key, stored in state}

    def write(self, state: Keys, call: Call, key: str, value: str) -> Outcomes:
        yield state.put(key, value, call), state.get("b")

    write_with_witness = write_patiently = write

    def add(self, state: Keys, call: Call, key: str, value: str) -> Outcomes:
        existing = state.get(key)
        yield (state, existing) if existing else (state.put(key, value, call), None)

    def delete(self, state: Keys, call: Call, prefix: str) -> Outcomes:
        """A key that is created during the call may stay. One that is created later must."""
        found = {key: stored.creator for key, stored in state if key.startswith(prefix)}
        old = [key for key, creator in found.items() if creator.started_at < call.ended_at]
        recent = [key for key in old if found[key].ended_at > call.started_at]
        for size in range(len(recent) + 1):
            for kept in combinations(recent, size):
                yield state.without(*set(old) - set(kept)), None

    clear = delete

    def pop(self, state: Keys, call: Call, key: str) -> Outcomes:
        for after, _ in self.delete(state, call, key):
            yield after, state.get(key)

    def delete_if(self, state: Keys, call: Call, key: str, required: str) -> Outcomes:
        if state.get(required):
            yield from ((after, True) for after, _ in self.delete(state, call, key))
        else:
            yield state, False


class _Keys(Feature):
    model = KeysModel()
    role = ("data/", "fence")
    finally_ = (other.take_all(),)

    async def run(self, make_plan: Any, *arguments: object) -> Any:
        return await resolve((run_async if self.is_async else run)(self.db, make_plan, *arguments))

    async def put(self, key: str, value: str) -> None:
        await resolve(self.db.put(f"data/{key}", value))

    async def take(self, key: str) -> str | None:
        key = f"data/{key}"
        return _get_text(await resolve(self.db.commit(Get(key), Delete(key))), key)

    async def take_all(self) -> dict[str, str]:
        result = await resolve(self.db.commit(Get(prefix="data/"), Delete(prefix="data/")))
        return {key.removeprefix("data/"): entry.text for key, entry in result.found.items()}


def _get_text(result: Any, key: str) -> str | None:
    return entry.text if (entry := result.found.get(key)) else None


def _write_scenario(name: str, **options: Any) -> Scenario:
    """The rival sees the write, and undoes it, so a second one would show."""
    call = getattr(me, name)
    return Scenario(
        name,
        call("a", "1"),
        before=[other.put("b", "old")],
        rival=[other.take("a"), other.put("b", "new")],
        after=[call("a", "2"), other.take("a")],
        **options,
    )


class WriteOnce(_Keys):
    permanent_keys = ("fence", "fence-receipt")
    scenarios = (
        _write_scenario("write", behind=[me.write("c", "3"), me.write("d", "4")]),
        _write_scenario("write_with_witness"),
        _write_scenario("write_patiently"),
        _write_scenario("add"),
        Scenario(
            "add-existing",
            me.add("a", "1"),
            before=[other.put("a", "0")],
            rival=[other.take("a")],
            after=[other.take("a")],
        ),
        Scenario(
            "after-a-pause",
            me.write("a", "1"),
            before=[me.sleep(11)],
            rival=[other.take("a"), other.write("c", "2")],
        ),
    )
    bugs = (
        Bug(
            "the fence is not written after a loss",
            "kvorum._toolkit.once",
            "(self.put, *reads)",
            "(Put(self.key + '-receipt', ''), *reads)",
            "WriteOnce/write/blocking//late-after-.-steps",
        ),
        Bug(
            "the history is not searched",
            "kvorum._toolkit.once",
            "if state.found or not has_ended:",
            "if state.found:",
            r"WriteOnce/write_with_witness/blocking//response-lost\+rival",
        ),
        Bug(
            "the write that crosses the quota counts as refused",
            "kvorum._toolkit.once",
            "except QuotaExceeded:",
            "except ZeroDivisionError:",
            "WriteOnce/write/blocking//crosses-quota",
        ),
    )

    async def open(self) -> None:
        await super().open()
        self.fence = Fence("fence")

    async def write(self, key: str, value: str) -> str | None:
        once = Once(self.fence, Put(f"data/{key}", value), Get("data/b"))
        return _get_text(await self.run(once.commit), "data/b")

    async def write_with_witness(self, key: str, value: str) -> str | None:
        put = Put(f"data/{key}", value)
        once = Once(self.fence, put, Get("data/b"), witness=put)
        return _get_text(await self.run(once.commit), "data/b")

    async def write_patiently(self, key: str, value: str) -> str | None:
        outages = import_module(f"kvorum._toolkit.{'aio' if self.is_async else 'blocking'}.outages")
        once = Once(self.fence, Put(f"data/{key}", value), Get("data/b"))
        attempt = partial(run_async if self.is_async else run, self.db, once.commit)
        return _get_text(await resolve(outages.keep_trying(attempt, "the test")), "data/b")

    async def add(self, key: str, value: str) -> str | None:
        put = Put(key := f"data/{key}", value)
        once = Once(self.fence, put, when=[Key(key).missing], otherwise=[Get(key)], witness=put)
        return _get_text(await self.run(once.commit), key)


class WriteOnceWithExpiringFence(WriteOnce):
    permanent_keys = ()
    scenarios = (
        _write_scenario("write_with_witness"),
        Scenario(
            "fence-expires",
            me.write_with_witness("a", "1"),
            before=[me.write_with_witness("c", "0")],
            rival=[other.take("a")],
            after=[other.sleep(70), other.write_with_witness("c", "2"), other.take("a")],
        ),
        _write_scenario("write")._replace(name="with-receipt"),
    )

    async def open(self) -> None:
        await super().open()
        self.fence = Fence("fence", b"description", ttl=60)


class Deletion(_Keys):
    scenarios = (
        Scenario(
            "key",
            me.delete("a"),
            before=[other.put("a", "1")],
            rival=[other.take("a"), other.put("a", "2")],
            after=[other.take("a"), me.put("a", "3")],
            frees=True,
        ),
        Scenario("missing-key", me.delete("a"), rival=[other.put("a", "1")], frees=True),
        Scenario(
            "with-read",
            me.pop("a"),
            before=[other.put("a", "1")],
            rival=[other.put("a", "2")],
            after=[other.take("a"), other.put("a", "3")],
        ),
        Scenario(
            "with-condition",
            me.delete_if("a", "b"),
            before=[other.put("a", "1"), other.put("b", "1")],
            rival=[other.take("b")],
        ),
        Scenario(
            "range",
            me.clear("k"),
            before=[other.put("k1", "1"), other.put("k3", "3"), other.put("z", "0")],
            rival=[other.put("k2", "2")],
            after=[other.put("k1", "4"), me.put("k5", "5")],
            frees=True,
        ),
    )
    bugs = (
        Bug(
            "a deletion does not require that its key is old",
            "kvorum._toolkit.deletion",
            "Key(delete.key).create_revision < revision + 1",
            "Key(delete.key).create_revision < 1 << 62",
            "Deletion/key/blocking//late.*",
        ),
    )

    async def delete(self, key: str) -> None:
        await self.run(plan_deletion, [Delete(f"data/{key}")])

    async def clear(self, prefix: str) -> None:
        await self.run(plan_deletion, [Delete(prefix=f"data/{prefix}")])

    async def pop(self, key: str) -> str | None:
        key = f"data/{key}"
        return _get_text(await self.run(plan_deletion, [Delete(key)], (), [Get(key)]), key)

    async def delete_if(self, key: str, required: str) -> bool:
        when = [Key(f"data/{required}").exists]
        return bool(await self.run(plan_deletion, [Delete(f"data/{key}")], when))
