"""What the two "bad year" tests share: traffic, its checks, and following doctor's advice."""

from __future__ import annotations

import json
import re
import shlex
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence
from itertools import accumulate, count
from typing import NamedTuple, Self

from harness.forkserver import run_cli_tool
from harness.polling import wait_for
from harness.simulated_hosts import BASE_ENV
from kvorum._hosting.provisioning.member_dir import MemberDir

TIMEOUT_SECONDS = 120.0
KEY_PREFIX = "/writes/"


class Write(NamedTuple):
    key: str
    revision: int
    sent_at: float
    acknowledged_at: float


class Traffic:
    """Writes new keys through each of ``writers``, which return the revision, or None if the write
    was not acknowledged."""

    def __init__(self, writers: Sequence[Callable[[str], int | None]]) -> None:
        self.writes: list[Write] = []
        self.given_up: set[str] = set()
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._write, args=pair) for pair in enumerate(writers)
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _write(self, writer: int, put: Callable[[str], int | None]) -> None:
        for number in count():
            key, sent_at = f"{KEY_PREFIX}{writer}/{number}", time.monotonic()
            if revision := put(key):
                self.writes.append(Write(key, revision, sent_at, time.monotonic()))
            if self._stop.wait(0.05):
                return

    def wait_for_writes(self) -> None:
        expected = len(self.writes) + 20
        wait_for(lambda: len(self.writes) > expected, "writes", timeout=TIMEOUT_SECONDS)

    def check(self, member_dir: MemberDir, may_lose: Collection[int] = ()) -> None:
        """Check that writes work, that only those with a revision in ``may_lose`` are missing, and
        that each write has a higher revision than all that were acknowledged before it was sent."""
        self.wait_for_writes()
        writes = sorted(self.writes, key=lambda write: write.acknowledged_at)
        access = member_dir.load_access()
        assert access is not None
        with access.create_client() as db:
            keys = {entry.key for entry in db.with_options(timeout=60).range(prefix=KEY_PREFIX)}
        lost = [
            write for write in writes if write.key not in keys and write.key not in self.given_up
        ]
        assert [write for write in lost if write.revision not in may_lose] == []
        self.given_up.update(write.key for write in lost)
        times = [write.acknowledged_at for write in writes]
        highest = [0, *accumulate((write.revision for write in writes), max)]
        assert [w for w in writes if w.revision <= highest[bisect_left(times, w.sent_at)]] == []

    def revisions_after(self, announced: int) -> set[int]:
        """Return the revisions of the current cluster's writes that come after this one."""
        return {write.revision for write in self.writes if 0 < write.revision - announced < 10**8}


def run_ctl(member_dir: MemberDir, command: str, *, code: int | None = 0) -> str:
    """Run a command line for ``kvorumctl`` on a member's machine, and return its output."""
    result = run_cli_tool(shlex.split(command), BASE_ENV | {"KVORUM_DIR": member_dir.path})
    assert code in (None, result.code), result.stdout + result.stderr
    return result.stdout + result.stderr


def wait_for_advice(member_dir: MemberDir, pattern: str) -> re.Match[str]:
    """Run ``doctor`` until its output has this pattern."""
    output = ""

    def find() -> re.Match[str] | None:
        nonlocal output
        output = run_ctl(member_dir, "kvorumctl doctor", code=None)
        return re.search(pattern, output, re.DOTALL)

    try:
        return wait_for(find, f"{pattern!r} from doctor", timeout=TIMEOUT_SECONDS, interval=0.5)
    finally:
        print(output)


def raise_quota_as_advised(member_dir: MemberDir) -> None:
    advice = wait_for_advice(
        member_dir,
        r"database is full.* under /uploads/.* user kvorum wrote.*do: \S+ (kvorumctl config .*?)\n",
    )
    run_ctl(member_dir, advice[1])


def recover_as_advised(member_dir: MemberDir) -> int:
    """Return the revision up to which nothing may be lost."""
    return find_number(r"at least revision (\d+)", run_advised_recovery(member_dir))


def run_advised_recovery(member_dir: MemberDir) -> str:
    """Return the output. It names no revision if the member has only served for a second."""
    wait_for_advice(member_dir, "`[^`]*kvorumctl recover`")
    assert "add --yes" in run_ctl(member_dir, "kvorumctl recover", code=5)
    output = run_ctl(member_dir, "kvorumctl recover --yes")
    print(output)
    return output


def wait_until_backed_up(member_dir: MemberDir, traffic: Traffic) -> int:
    """Wait until the writes so far are in the archive, and return their revision."""
    revision = max(write.revision for write in traffic.writes)

    def is_archived() -> bool:
        listing = run_ctl(member_dir, "kvorumctl backup list -w json", code=None)
        timelines = json.loads(listing).get("timelines", []) if listing.startswith("{") else []
        return any(one.get("fulls") and int(one["last"]) >= revision for one in timelines)

    wait_for(is_archived, "a backup", timeout=TIMEOUT_SECONDS, interval=1)
    return revision


def back_up_now(member_dir: MemberDir) -> None:
    wait_for(
        lambda: "Error" not in run_ctl(member_dir, "kvorumctl backup now", code=None),
        "a backup",
        timeout=TIMEOUT_SECONDS,
        interval=1,
    )


def find_number(pattern: str, text: str) -> int:
    """Return the number in the last match."""
    return int(re.findall(pattern, text)[-1])
