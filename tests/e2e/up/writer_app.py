"""A test application that writes continuously, using either ``embed.join`` or PySyncObj.

It takes two arguments: the library name, and a JSON object with the arguments for ``embed.join``.
It prints ``ready`` after startup, and ``ack KEY TIME`` for each acknowledged write. On SIGUSR1, it
prints ``keys`` followed by all existing keys.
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

stop_requested, keys_requested = threading.Event(), threading.Event()


def print_line(*words: object) -> None:
    os.write(1, f"{' '.join(map(str, words))}\n".encode())


def write_until_stopped(
    put: Callable[[str], object],
    list_keys: Callable[[], Iterable[str]],
    *transient_errors: type[Exception],
) -> None:
    print_line("ready")
    for number in count():
        key = f"w/{os.getpid()}/{number}"
        with suppress(*transient_errors):
            put(key)
            print_line("ack", key, time.monotonic())
            if keys_requested.is_set():
                print_line("keys", *list_keys())
                keys_requested.clear()
        if stop_requested.wait(0.1):
            return


def run_with_kvorum(settings: dict[str, Any]) -> None:
    from kvorum import OutcomeUnknown, Unavailable, embed

    with embed.join(secret=sys.stdin.readline(), **settings) as client:
        db = client.with_options(timeout=2)
        write_until_stopped(
            lambda key: db.put(key, ""),
            lambda: [entry.key for entry in db.range(prefix="w/")],
            OutcomeUnknown,
            Unavailable,
        )


def run_with_pysyncobj(settings: dict[str, Any]) -> None:
    """Run PySyncObj with its default timeouts. Its journal is enabled, so that data is persisted to
    disk."""
    library, batteries = import_module("pysyncobj"), import_module("pysyncobj.batteries")
    directory, own_address = settings["data_dir"], settings["address"]
    os.makedirs(directory, exist_ok=True)

    def on_state_changed(_: int, state: int) -> None:
        if state == 2:
            print_line(own_address, "became leader at term", node.raftCurrentTerm)

    conf = library.SyncObjConf(
        journalFile=f"{directory}/journal",
        fullDumpFile=f"{directory}/dump",
        onStateChanged=on_state_changed,
    )
    data = batteries.ReplDict()
    peers = [address for address in settings["instances"] if address != own_address]
    node = library.SyncObj(own_address, peers, conf, consumers=[data])
    node.waitReady()
    write_until_stopped(
        lambda key: data.set(key, "", sync=True, timeout=2),
        lambda: list(data.keys()),
        library.SyncObjException,
    )
    node.destroy_synchronous()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: stop_requested.set())
    signal.signal(signal.SIGUSR1, lambda *_: keys_requested.set())
    {"kvorum": run_with_kvorum, "pysyncobj": run_with_pysyncobj}[sys.argv[1]](
        json.loads(sys.argv[2])
    )
