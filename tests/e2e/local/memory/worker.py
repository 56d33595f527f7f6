"""Reads, watches or writes until it is killed, and keeps a journal for `history.check`.

The arguments are the role, the journal's path and a seed. It starts when it gets a line.
"""

import json
import random
import sys
import time
from contextlib import suppress
from itertools import cycle

from probes import record_requests, summarize

from kvorum import Delete, Error, Get, InvalidRequest, Put, embed
from kvorum._common.clocks import boottime

PLAIN = ["a", "b", "c", "d"]
BULK = [f"bulk/{number:04}" for number in range(1100)]
"""Enough for a bulk delete, which does not list the last keys."""
KEYS = [*PLAIN, BULK[0], BULK[-1], "leased", "expiring", "never"]
GROUPS = [("a", "b"), ("d", "c", "b", "a"), (BULK[0], BULK[-1], "leased")]
FLUSH_SECONDS = 0.02


def note(*record):
    journal.write(json.dumps(record) + "\n")


def note_run(keys, entries, revision, *rest):
    note("read", keys, list(map(summarize, entries)), revision, *rest)


def read_once(keys):
    if len(keys) == 1:
        return [db.get(keys[0])], 0
    result = db.commit(*map(Get, keys))
    return list(map(result.found.get, keys)), result.revision


def read():
    """Equal results are one run: the times of its first and last read, and their number."""
    choices = [(key,) for key in KEYS] * 3 + GROUPS
    choices = cycle(rng.sample(choices, len(choices)))
    while True:
        runs, flush_at = {}, boottime() + FLUSH_SECONDS
        try:
            with record_requests() as requests:
                while (start := boottime()) < flush_at:
                    result = read_once(keys := next(choices))
                    times = start, boottime()
                    if (run := runs.get(keys)) and run[0] == result:
                        run[2] = times
                        run[3] += 1
                    else:
                        if run:
                            note_run(keys, *run[0], *run[1:])
                        runs[keys] = [result, times, times, 1]
        finally:
            for keys, run in runs.items():
                note_run(keys, *run[0], *run[1:])
            note("requests", len(requests))
            journal.flush()


def watch():
    with db.watch(prefix="") as events, record_requests() as requests:
        for event in events:
            if event.key in KEYS:
                note("learned", boottime(), event.revision)
                requests.clear()
                start, result = boottime(), read_once([event.key])
                times = start, boottime()
                note_run([event.key], *result, times, times, 1)
                note("requests", len(requests))
                journal.flush()


def commit(*ops):
    start, result = boottime(), db.commit(*ops)
    note("learned", boottime(), result.revision)
    if result.deleted or isinstance(ops[0], Put):  # otherwise, the revision is another write's
        note("begun", start, result.revision)
    journal.flush()
    time.sleep(rng.random() / 200)


def make_put(key):
    """Large values are only published when they are read."""
    return Put(key, rng.randbytes(rng.choice((0, 10, 10, 10, 1000, 1000, 20_000))))


def fill_bulk(lease=None):
    for start in range(0, len(BULK), 110):
        commit(*(Put(key, "", lease=lease) for key in BULK[start : start + 110]))


def write_once(kind):
    if kind < 16:
        commit(make_put(rng.choice(PLAIN)))
    elif kind < 30:
        commit(*map(make_put, rng.sample(PLAIN, rng.randint(2, 4))))
    elif kind < 34:
        commit(*map(Delete, rng.sample(PLAIN, rng.randint(1, 2))))
    elif kind < 36:  # more changes than the member publishes
        commit(*map(make_put, PLAIN), *(Put(f"other/{number}", "") for number in range(9)))
    elif kind < 39:
        with db.lease(ttl=600) as lease:
            commit(Put("leased", "", lease=lease))
            if kind == 38:
                fill_bulk(lease)
        revision = db.revision()
        note("learned", boottime(), revision)
    else:
        fill_bulk()
        commit(Delete(prefix="bulk/"))


def write():
    """Each kind has its turn, so that no test waits long for a rare one."""
    while True:
        for kind in rng.sample(range(40), 40):
            with suppress(Error):  # the member has ended during the write
                write_once(kind)


role, path, seed = sys.argv[1:]
rng = random.Random(seed)
with embed.local("data", timeout=60) as store, open(path, "w") as journal:
    db = store.with_options(timeout=60)
    print("ready")
    input()
    try:
        {"read": read, "watch": watch, "write": write}[role]()
    except InvalidRequest:
        journal.flush()
        print("refused")
