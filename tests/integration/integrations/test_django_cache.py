"""Django's cache backend against one member."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.core.cache.backends.locmem import LocMemCache
from django.core.exceptions import ImproperlyConfigured

from harness.django_caches import CacheFactory, get_client, make_cache, make_url  # noqa: F401
from harness.flaky_proxy import FlakyProxy
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from kvorum import Client, InvalidRequest, OutcomeUnknown, Unavailable
from kvorum._common.errors import Code
from kvorum._toolkit.cache_space import get_weight
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.blocking.connection import Connection
from kvorum.client.blocking.transport import Transport
from kvorum.client.internal import send as send_rpc
from kvorum.client.plan import RpcAttemptStep
from kvorum.client.rpc_methods import LEASE_REVOKE, LEASES
from kvorum.integrations.django import cache_store
from kvorum.integrations.django.cache import KvorumCache
from kvorum.integrations.django.cache_entries import choose_lease_ttl

# ruff: noqa: F811 - fixtures

pytestmark = pytest.mark.realtime

LARGE = b"x" * (2 << 20)


@pytest.fixture
def cache(shared_server_kvorum: MemberProcess, make_cache: CacheFactory) -> KvorumCache:
    return make_cache(make_url(shared_server_kvorum.endpoint))


def choose_call(rng: random.Random) -> tuple[str, tuple[Any, ...]]:
    key, keys = rng.choice("abc"), rng.sample(["a", "b", "c", "é/#\ud800"], 2)
    value = rng.choices([rng.randrange(9), None, "text", LARGE], [30, 5, 5, 1])[0]
    timeout = rng.choice([None, 0, -1, 10, 20, 1e12])
    calls = {
        "get": (key, "default"),
        "get_many": (keys,),
        "has_key": (key,),
        "set": (key, value, timeout),
        "set_many": (dict.fromkeys(keys, value), timeout),
        "add": (key, value, timeout),
        "get_or_set": (key, value, timeout),
        "incr": (key, rng.choice([1, 1, 1, 0, 1.0, 7, 1 << 70])),
        "decr": (key,),
        "touch": (key, timeout),
        "delete": (key,),
        "delete_many": (keys[:1],),
    }
    name = rng.choice([*calls, *["incr"] * 4])
    return name, calls[name]


def is_conditional(step: RpcAttemptStep) -> bool:
    """Whether it is a write with a condition. Reads have one too, for the format."""
    if not step.path.endswith("Txn"):
        return False
    request = pb.TxnRequest.FromString(step.message)
    return bool(request.compare) and not all(op.HasField("request_range") for op in request.success)


def get_outcome(call: Callable[..., Any], *args: Any) -> Any:
    try:
        result = call(*args)
        return asyncio.run(result) if asyncio.iscoroutine(result) else result
    except (ValueError, TypeError) as error:
        return type(error)


def test_random_calls_match_djangos_own_cache(
    store: MemberProcess, make_cache: CacheFactory, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the application's clock advances, so no lease ends."""
    rng, clock = random.Random(seed), SimpleNamespace(now=float(int(time.time())))
    monkeypatch.setattr(time, "time", lambda: clock.now)
    cache, model = make_cache(make_url(store.endpoint)), LocMemCache(store.endpoint, {})
    for _ in range(300):
        clock.now += rng.choice([0, 0, 0, 5])
        name, args = choose_call(rng)
        if name == "delete" and not model.has_key(*args):
            model.delete(*args)  # it would report an expired entry as deleted
        actual = get_outcome(getattr(cache, rng.choice(["", "a"]) + name), *args)
        assert actual == get_outcome(getattr(model, name), *args), (name, args[0])
    cache.delete_many(["a", "b", "c", "é/#\ud800"])
    kinds = {entry.key.partition("/")[0] for entry in get_client(cache).range()}
    assert kinds <= {"generation", "entries-receipt"}


def test_any_number_of_keys(members: MemberFactory, kvorum: Path, make_cache: CacheFactory) -> None:
    member = members(kvorum, flags=["--max-txn-ops=50", "--unsafe-no-fsync"]).start()
    cache = make_cache(make_url(member.endpoint))
    data = {n: n for n in range(500)} | {f"big{n}": LARGE[: n * 500_000] for n in range(5)}
    assert cache.set_many(data) == []
    assert cache.get_many(iter([*data, "missing"])) == data
    cache.delete_many(iter(data))
    assert cache.get_many(data) == {}


@pytest.mark.slow
def test_largest_value(cache: KvorumCache) -> None:
    value = random.randbytes(32 << 20)
    assert cache.add("key", value)
    assert cache.touch("key", None)
    assert cache.get("key") == value
    with pytest.raises(InvalidRequest, match="the limit is 32 MiB"):
        cache.set("key", value + LARGE)
    assert cache.get("key") is None


@pytest.mark.parametrize("meanwhile", ["set", "expiry"])
def test_large_value_loses_its_parts(
    shared_server_kvorum: MemberProcess,
    make_cache: CacheFactory,
    monkeypatch: pytest.MonkeyPatch,
    meanwhile: str,
) -> None:
    """Many requests render a large page at once. None may delete what another has stored."""
    url, send = make_url(shared_server_kvorum.endpoint), Transport._send
    cache, other = make_cache(url), make_cache(url + "1")
    cache.set("key", LARGE + b"old")

    def overtake(transport: Transport, step: RpcAttemptStep) -> Any:
        is_own = transport is get_client(cache)._transport
        if is_own and is_conditional(step) and b"generation" in step.message:
            if meanwhile == "set":
                other.set("key", LARGE + b"other")
            else:
                monkeypatch.undo()
                (upload,) = get_client(other).range(prefix="uploads/")
                send_rpc(get_client(other), LEASE_REVOKE, pb.LeaseRevokeRequest(ID=upload.lease))
                other.touch("key")
        return send(transport, step)

    monkeypatch.setattr(Transport, "_send", overtake)
    assert cache.set_many({"key": LARGE + b"own"}) == []
    assert cache.get("key")[len(LARGE) :] == (b"other" if meanwhile == "set" else b"own")


def test_clear_deletes_only_its_prefix(
    shared_server_kvorum: MemberProcess, make_cache: CacheFactory
) -> None:
    url = make_url(shared_server_kvorum.endpoint)
    cleared, *others = (make_cache(url, KEY_PREFIX=prefix) for prefix in ("", "a", ":1"))
    with Client(url.replace("kvorum", "etcd", 1)) as db:
        db.put("django/other", "data")
        for cache in others:
            cache.set_many({"small": 1, "large": LARGE})
        before = [entry.key for entry in db.range()]
        cleared.set_many({"small": 1, "large": LARGE})
        cleared.clear()
        assert [entry.key for entry in db.range()] == before


@pytest.mark.slow
def test_expired_entries_free_their_space(cache: KvorumCache) -> None:
    cache.set_many({"kept": LARGE, "counter": 1, "large": LARGE, "shortened": LARGE}, 3)
    assert cache.touch("kept", None)
    cache.set("shortened", LARGE, None)
    assert cache.touch("shortened", 1)
    with suppress(ValueError):
        cache.incr("counter")
    db = get_client(cache)
    # The generation, and one entry with its size and three parts.
    wait_for(lambda: db.count() <= 6, "the leases to expire")
    assert cache.get_many(["kept", "counter", "large", "shortened"]) == {"kept": LARGE}


def test_usual_calls_are_one_request(cache: KvorumCache, monkeypatch: pytest.MonkeyPatch) -> None:
    cache.set("key", 1)
    paths, send = [], Transport._send
    monkeypatch.setattr(
        Transport, "_send", lambda self, step: paths.append(step.path) or send(self, step)
    )
    cache.get("key")
    cache.close()
    cache.get("missing")
    assert len(paths) == 2
    started_at = time.monotonic()
    for number in range(50):
        cache.set("key", number, 270 + number)
    assert len(paths) - 2 <= 50 + 3 + (time.monotonic() - started_at) * 2


@pytest.mark.parametrize("earlier", [0, 1, 2])
@pytest.mark.parametrize(("method", "delta"), [("incr", 1), ("incr", 7), ("decr", 1), ("touch", 0)])
def test_increments_let_no_call_starve(
    shared_server_kvorum: MemberProcess,
    make_cache: CacheFactory,
    monkeypatch: pytest.MonkeyPatch,
    *,
    earlier: int,
    method: str,
    delta: int,
) -> None:
    """Another process gets in before each write."""
    url, send = make_url(shared_server_kvorum.endpoint), Transport._send
    cache, other = make_cache(url), make_cache(url + "1")
    cache.set("key", 0)
    totals = [other.incr("key") for _ in range(earlier)]

    def overtake(transport: Transport, step: RpcAttemptStep) -> Any:
        if transport is get_client(cache)._transport and is_conditional(step):
            totals.append(other.incr("key"))
            assert len(totals) <= earlier + 3
        return send(transport, step)

    monkeypatch.setattr(Transport, "_send", overtake)
    result = getattr(cache, method)("key", delta or None)
    expected = len(totals) + (-delta if method == "decr" else delta)
    assert result == (expected if delta else True)
    assert other.incr("key") == expected + 1


def test_clear_of_a_busy_cache_leaves_only_whole_entries(
    shared_server_kvorum: MemberProcess, make_cache: CacheFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Lost responses of others and their new keys keep `clear` from using one transaction, while a
    large value is being replaced."""
    url, send = make_url(shared_server_kvorum.endpoint), Transport._send
    cache, other, added = make_cache(url), make_cache(url + "1"), []
    cache.set_many(dict.fromkeys(range(20), 0) | {"replaced": LARGE}, None)

    def overtake(transport: Transport, step: RpcAttemptStep) -> Any:
        if transport is get_client(cache)._transport and is_conditional(step) and len(added) < 8:
            added.append(f"new{len(added)}")
            get_client(other).put("entries", "")  # the fence
            other.set_many({added[-1]: LARGE, "replaced": LARGE}, None)
        return send(transport, step)

    monkeypatch.setattr(Transport, "_send", overtake)
    cache.clear()
    found = other.get_many([*range(20), "replaced", *added])
    assert found == dict.fromkeys(added[-len(found) :], LARGE)
    db = get_client(other)
    assert (db.count(prefix="entries/"), db.count(prefix="parts/")) == (len(found), 3 * len(found))


def test_generations_leave_no_leases(
    members: MemberFactory, kvorum: Path, make_cache: CacheFactory
) -> None:
    url = make_url(members(kvorum).start().endpoint)
    db = get_client(make_cache(url))
    with db.lease(ttl=600) as earlier:
        for number, lease in enumerate([earlier, None, None]):
            db.put("generation", "another cluster", lease=lease)
            make_cache(url + str(number)).set("key", 1, None)
        assert len(send_rpc(db, LEASES, pb.LeaseLeasesRequest()).leases) == 1


def test_lost_increment_is_found_while_others_keep_counting(
    shared_server_kvorum: MemberProcess, make_cache: CacheFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The history arrives together with a newer change."""
    url, call = make_url(shared_server_kvorum.endpoint), Connection.call
    cache, other, receive = make_cache(url), make_cache(url + "1"), Connection._receive
    cache.set("key", 0)
    cache.incr("key")

    def lose_response(connection: Connection, step: RpcAttemptStep) -> bytes:
        response = call(connection, step)
        if is_conditional(step):
            monkeypatch.setattr(Connection, "call", watch_slowly)
            raise RpcError(Code.UNAVAILABLE, "the connection was lost")
        return response

    def watch_slowly(connection: Connection, step: RpcAttemptStep) -> bytes:
        if step.path.endswith("Watch"):
            monkeypatch.setattr(Connection, "_receive", receive_all)
        return call(connection, step)

    def receive_all(connection: Connection, deadline: float) -> None:
        monkeypatch.undo()
        for _ in range(5):
            other.incr("key")
        receive(connection, deadline)

    monkeypatch.setattr(Connection, "call", lose_response)
    assert cache.incr("key") == 2
    assert cache.get("key") == 2 + 5


@pytest.mark.slow
def test_add_and_incr_are_exact_on_a_bad_network(
    shared_server_kvorum: MemberProcess, make_cache: CacheFactory, seed: int
) -> None:
    def count(cache: KvorumCache) -> list[int]:
        return [1 if cache.add("key", 1) else cache.incr("key") for _ in range(15)]

    with FlakyProxy(shared_server_kvorum.client_port, seed) as proxy, ThreadPoolExecutor(6) as pool:
        url = make_url(f"127.0.0.1:{proxy.port}")
        caches = [make_cache(url + str(number % 3)) for number in range(6)]
        caches[0].set("unrelated", 1)
        proxy.disconnect_rate = 0.1
        assert sorted(n for counts in pool.map(count, caches) for n in counts) == [*range(1, 91)]


@pytest.mark.slow
def test_no_call_waits_through_an_outage(
    members: MemberFactory, kvorum: Path, make_cache: CacheFactory
) -> None:
    member = members(kvorum).start()
    cache = make_cache(make_url(member.endpoint, timeout=2))
    cache.set("key", 1)

    async def get_concurrently() -> None:
        errors = await asyncio.gather(*map(cache.aget, range(20)), return_exceptions=True)
        assert all(isinstance(error, Unavailable) for error in errors)
        raise errors[0]

    calls = [
        lambda: cache.get_many(range(1000)),
        lambda: cache.set_many(dict.fromkeys(range(1000))),
        lambda: cache.delete_many(range(1000)),
        lambda: cache.set("key", LARGE),
        lambda: cache.add("key", 1),
        lambda: cache.touch("key"),
        lambda: asyncio.run(get_concurrently()),
        *[lambda: cache.incr("key")] * 5,
    ]
    member.pause()
    started_at = time.monotonic()
    with ThreadPoolExecutor(len(calls)) as pool:
        errors = [future.exception() for future in [*map(pool.submit, calls)]]
    assert time.monotonic() - started_at < 2 * 2
    assert all(isinstance(error, Unavailable | OutcomeUnknown) for error in errors), errors
    member.resume()
    assert asyncio.run(cache.aadd("other", 1))


def test_stored_format(cache: KvorumCache) -> None:
    """Processes of different releases share a cache, so these bytes must stay readable."""
    cache.set("key", 0)
    (entry,) = get_client(cache).range(prefix="entries/")
    assert entry.key == "entries/ddd9c40767f9/d51fe90e915f590fc93b4627b5b5c868"
    sample = bytes.fromhex("01 7ff0000000000000 0102030405060708" + "00" * 16 + "80054b2a2e")
    get_client(cache).put(entry.key, sample)
    assert cache.get("key") == 42
    counter = sample[:17] + bytes.fromhex("0000000000000005 0000000000000001") + sample[33:]
    get_client(cache).put(entry.key, counter)  # the key's third version
    assert cache.get("key") == 42 + 2 * 5
    get_client(cache).put(entry.key, b"\2" + sample[1:])
    with pytest.raises(InvalidRequest, match="a later release"):
        cache.get("key")


@pytest.mark.parametrize(
    ("location", "params", "message"),
    [
        ("data", {"OPTIONS": {"MAX_ENTRIES": 5}}, "remove MAX_ENTRIES"),
        ("data", {"OPTIONS": {"db": 1}}, "remove db.*KEY_PREFIX"),
        ("data", {"OPTIONS": {"serializer": "json"}}, "remove serializer.*pickled"),
        ("data", {"OPTIONS": {"PASSWORD": "secret"}}, "^(?!.*secret).*remove PASSWORD.*LOCATION"),
        ("data", {"OPTIONS": {"CONNECTION_POOL_KWARGS": {"ssl_ca_certs": "a"}}}, "kvorums://"),
        ("data", {"OPTIONS": {"CLIENT_CLASS": "django_redis.client.ShardClient"}}, "CLIENT_CLASS"),
        (["one", "other"], {}, "LOCATION"),
        ([], {}, "LOCATION"),
        (["kvorum://a.invalid/1/", "kvorum://b.invalid/2/"], {}, "one cluster"),
        (["redis://:secret@a.invalid", "redis://b.invalid"], {}, "^(?!.*secret).*Redis"),
        ("unix:///run/redis.sock?db=1", {}, "Redis"),
        ("kvorum://./data", {}, "LOCATION"),
        ("kvorum://cache.invalid:1/?timeuot=1", {}, "timeuot"),
        ("redis://:secret@cache.invalid/0", {}, "LOCATION(?!.*secret)"),
    ],
)
def test_settings_of_other_backends_are_refused(
    location: Any, params: dict[str, Any], message: str
) -> None:
    with pytest.raises(ImproperlyConfigured, match=message):
        KvorumCache(location, params)


@pytest.mark.parametrize("separator", [None, ",", ";"])
def test_settings_of_redis_are_accepted(
    shared_server_kvorum: MemberProcess, make_cache: CacheFactory, separator: str | None
) -> None:
    url = make_url(shared_server_kvorum.endpoint)
    urls = [url, url.replace("127.0.0.1", "localhost")]
    options = {
        "pool_class": "redis.BlockingConnectionPool",
        "socket_timeout": 1,
        "CLIENT_CLASS": "django_redis.client.DefaultClient",
        "CONNECTION_POOL_KWARGS": {"max_connections": 100, "retry_on_timeout": True},
        "SOCKET_CONNECT_TIMEOUT": 5,
        "PASSWORD": None,
        "username": "",
        "ssl": 0,
        "serializer": None,
        "decode_responses": False,
    }
    make_cache(separator.join(urls) if separator else urls, OPTIONS=options).set("key", 1)
    assert make_cache([url]).get("key") == 1


def test_clear_takes_turns_and_reports_a_partial_failure(
    cache: KvorumCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache_store, "_CLEAR_SLICE_ENTRIES", 20)
    cache.set_many(dict.fromkeys(range(200), 0) | {"large": LARGE}, None)
    db, delete, calls = get_client(cache), cache_store.CacheStore._delete, []

    def fail_later(*args: Any, **kwargs: Any) -> Any:
        calls.append(args)
        if len(calls) == 4:
            raise Unavailable("no server responds")
        return delete(*args, **kwargs)

    monkeypatch.setattr(cache_store.CacheStore, "_delete", fail_later)
    with pytest.raises(OutcomeUnknown):
        cache.clear()
    assert 100 < db.count(prefix="entries/") < 200
    cache.clear()
    assert [entry.key for entry in db.range()] == ["generation"]


def test_lease_outlives_its_entry_by_little(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 0)
    for seconds in (4, 4.1, 9, 300, 86_400.5, 1e9):
        assert seconds <= choose_lease_ttl(seconds) <= seconds * 1.25


@pytest.mark.parametrize("sizes", [[500], [100_000], [500] * 1000 + [1 << 20]])
def test_sample_estimates_the_size(sizes: list[int], seed: int) -> None:
    rng, quota, total, estimate = random.Random(seed), 64 << 20, 0, 0
    while total < quota / 4:
        size = rng.choice(sizes)
        total += size
        estimate += get_weight(rng.randbytes(16).hex(), size, quota)
    assert estimate == pytest.approx(total, rel=0.35)
