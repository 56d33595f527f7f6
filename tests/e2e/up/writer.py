"""One copy of a program that writes all the time, with ``embed.join`` or with PySyncObj.

Its argument is a JSON object with the arguments of ``embed.join``. It prints ``ready``, and ``ack
KEY TIME`` for each acknowledged write. After SIGUSR1, it prints ``keys`` with all keys that exist.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib import import_module
from itertools import count
from typing import Any

stopping, asked = threading.Event(), threading.Event()


def say(*words: object) -> None:
    os.write(1, f"{' '.join(map(str, words))}\n".encode())


def work(
    put: Callable[[str], object], keys: Callable[[], Iterable[str]], *passing: type[Exception]
) -> None:
    say("ready")
    for number in count():
        key = f"w/{os.getpid()}/{number}"
        with suppress(*passing):
            put(key)
            say("ack", key, time.monotonic())
            if asked.is_set():
                say("keys", *keys())
                asked.clear()
        if stopping.wait(0.1):
            return


def with_kvorum(settings: dict[str, Any]) -> None:
    from kvorum import OutcomeUnknown, Unavailable, embed

    with embed.join(secret=sys.stdin.readline(), **settings) as joined:
        db = joined.with_options(timeout=2)
        work(
            lambda key: db.put(key, ""),
            lambda: [entry.key for entry in db.range(prefix="w/")],
            OutcomeUnknown,
            Unavailable,
        )


def with_pysyncobj(settings: dict[str, Any]) -> None:
    """Use its default timeouts, and a journal, without which it keeps nothing on disk."""
    library, batteries = import_module("pysyncobj"), import_module("pysyncobj.batteries")
    folder, own = settings["data_dir"], settings["address"]
    os.makedirs(folder, exist_ok=True)

    def changed(_: int, state: int) -> None:
        if state == 2:
            say(own, "became leader at term", node.raftCurrentTerm)

    conf = library.SyncObjConf(
        journalFile=f"{folder}/journal", fullDumpFile=f"{folder}/dump", onStateChanged=changed
    )
    data = batteries.ReplDict()
    others = [address for address in settings["copies"] if address != own]
    node = library.SyncObj(own, others, conf, consumers=[data])
    node.waitReady()
    work(
        lambda key: data.set(key, "", sync=True, timeout=2),
        lambda: list(data.keys()),
        library.SyncObjException,
    )
    node.destroy_synchronous()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    signal.signal(signal.SIGUSR1, lambda *_: asked.set())
    {"kvorum": with_kvorum, "pysyncobj": with_pysyncobj}[sys.argv[1]](json.loads(sys.argv[2]))
