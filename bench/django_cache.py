"""The time of a call to Django's cache: on ``embed.local``, on a Redis that syncs every write, and
with Django's database backend on SQLite.

SQLite has its default settings. Each figure is the median of 500 calls from one thread, in a cache
of 1,000 entries with 1 KB each. On ``embed.local``, ``get`` is an entry's first read, which needs a
request, while ``get_many`` repeats its keys, and needs none. `bench.shared_reads` has both kinds.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any, Final

from bench.local_store import LOCAL, REDIS, Results, run_server

_DATABASE: Final = "database"
_STORES: Final = (LOCAL, REDIS, _DATABASE)
_ENTRIES: Final = 1000
_VALUE: Final = "x" * 1000
_CALLS: Final = 500


def get_cache_settings(store: str, directory: Path) -> dict[str, Any]:
    if store == LOCAL:
        backend = "kvorum.integrations.django.cache.KvorumCache"
        return {"BACKEND": backend, "LOCATION": directory / "data"}
    if store == REDIS:
        backend = "django.core.cache.backends.redis.RedisCache"
        return {"BACKEND": backend, "LOCATION": f"unix://{directory}/redis.sock"}
    backend = "django.core.cache.backends.db.DatabaseCache"
    return {"BACKEND": backend, "LOCATION": "cache", "OPTIONS": {"MAX_ENTRIES": 2 * _ENTRIES}}


def _time_call(call: Callable[[str], object], keys: list[str]) -> float:
    """Return the median in milliseconds."""
    durations = []
    for key in keys[:_CALLS]:
        started_at = perf_counter()
        call(key)
        durations.append(perf_counter() - started_at)
    return 1000 * median(durations)


def _measure(store: str, directory: Path) -> dict[str, float]:
    """This needs its own process, because Django can only be configured once."""
    import django
    from django.conf import settings
    from django.core.cache import cache
    from django.core.management import call_command

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": directory / "data" / "cache.db"}
    settings.configure(
        CACHES={"default": get_cache_settings(store, directory)}, DATABASES={"default": database}
    )
    django.setup()
    call_command("createcachetable")
    keys = [f"key{number}" for number in range(_ENTRIES)]
    cache.set_many(dict.fromkeys(keys, _VALUE) | {"counter": 0})
    calls: dict[str, Callable[[str], object]] = {
        "get": cache.get,
        "set": lambda key: cache.set(key, _VALUE),
        "incr": lambda _: cache.incr("counter"),
        "get_many": lambda _: cache.get_many(keys[:100]),
    }
    figures = {name: _time_call(call, keys) for name, call in calls.items()}
    if cache.get("counter") != _CALLS or len(cache.get_many(keys)) != _ENTRIES:
        raise SystemExit(f"{store} has lost entries")
    return figures


def compare(root: Path, rounds: int) -> Results:
    if not shutil.which("redis-server"):
        raise SystemExit("--cache needs redis-server")
    results: Results = {store: defaultdict(list) for store in _STORES}
    for number in range(rounds):
        for index, store in enumerate(_STORES[:: -1 if number % 2 else 1]):
            directory = root / f"{number}-{index}"
            (directory / "data").mkdir(parents=True)
            command = [sys.executable, "-m", __name__, store, str(directory)]
            with run_server(store, directory, ""):
                output = subprocess.check_output(command, cwd=Path(__file__).parent.parent)
            for name, milliseconds in json.loads(output).items():
                results[store][name].append(milliseconds)
    return results


def format_results(results: Results) -> str:
    titles = (*_STORES, f"/ {REDIS}", f"/ {_DATABASE}")
    lines = [f"{'ms per call':12}" + "".join(f"{title:>14}" for title in titles)]
    for name in results[LOCAL]:
        own, *others = (median(results[store][name]) for store in _STORES)
        times = "".join(f"{time:14.3f}" for time in (own, *others))
        lines.append(f"{name:12}{times}" + "".join(f"{own / time:14.2f}" for time in others))
    return "\n".join(lines)


if __name__ == "__main__":
    print(json.dumps(_measure(sys.argv[1], Path(sys.argv[2]))))
