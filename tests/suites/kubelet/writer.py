"""Runs in a pod. It holds a lock, and prints the key, revision and time of each acknowledged write.

Every write depends on the lock, so the pod fails if the lock is ever lost.
"""

from __future__ import annotations

import itertools
import time

from kvorum import Client, OutcomeUnknown, Put, Unavailable

if __name__ == "__main__":
    with Client() as db, db.lock("writer", ttl=10) as lock:
        for number in itertools.count():
            key = f"writes/{number}"
            try:
                result = db.commit(Put(key, ""), when=[lock])
            except (OutcomeUnknown, Unavailable) as error:
                print("failed:", time.strftime("%X"), repr(error), flush=True)
            else:
                assert result, "the lock was lost"
                print(key, result.revision, time.time(), flush=True)
            time.sleep(0.1)
