"""What others notice of a neighbour from hell: puts and gets of a few modest clients, while another
client does one of the `attacks` over and over."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench import attacks
from bench.attacks import IN_ONE_TXN, Attack, Neighbour, Store
from bench.client import PUT, RANGE, Call, Client
from bench.connection import Failure
from bench.load import quiet
from bench.measure import Meter, Sample, latencies
from bench.members import Ask, Member, Program, Server, first_get
from bench.runner import Make, Outcome, Say
from bench.sources import VALUE
from bench.wire import LoadError, Loop, Patience
from bench.workloads import Settings, Workload, with_client
from kvorum.common.pb import etcdserverpb as pb

KEYS: Final = 200_000
CLIENTS: Final = 4
REST: Final = 0.005
"""Seconds between an answer and the client's next request. Without a rest thousands of quick
requests would hide a stall, which each client sees only once."""

LOOK_EVERY: Final = 0.01
FIRST_ROUND: Final = 6.0
"""Seconds that a measurement is longer, at most, so that the neighbour's first round is over."""

CALM: Final = 0.1
"""Of a core: what a server uses that has nothing to do."""

CALM_TIMEOUT: Final = 20.0

P99_MS: Final = 50.0
WORST_MS: Final = 250.0
"""What Kvorum promises for puts beside any neighbour."""

_clock = time.perf_counter


class Modest:
    """Clients that put a key and get it, in turn, one request at a time."""

    def __init__(self, port: int, prefix: bytes) -> None:
        self.puts: list[Call] = []
        self.gets: list[Call] = []
        self._prefix = prefix
        self._made = 0
        self._loop = Loop()
        clients = [Client(port) for _ in range(CLIENTS)]
        self._clients = {client.wire: client for client in clients}
        self._loop.add(self._clients)
        self._resting = deque((0.0, client) for client in clients)
        self._open: dict[Client, Call] = {}
        self._written: dict[Client, bytes] = {}

    def close(self) -> None:
        self._loop.close()

    def run(self, over: Callable[[], bool]) -> None:
        """Go on until ``over`` says so."""
        patience = Patience()
        while not over():
            while self._resting and self._resting[0][0] <= _clock():
                client = self._resting.popleft()[1]
                self._open[client] = self._next(client)
                self._loop.send(client.wire)
            self._receive(patience)

    def run_for(self, seconds: float) -> None:
        deadline = _clock() + seconds
        self.run(lambda: _clock() >= deadline)

    def finish(self) -> None:
        """Wait for what is open."""
        patience = Patience()
        while self._open:
            self._receive(patience)

    def _next(self, client: Client) -> Call:
        key = self._written.pop(client, None)
        if key is not None:
            self.gets.append(client.begin(RANGE, pb.RangeRequest(key=key)))
            return self.gets[-1]
        self._made += 1
        key = self._written[client] = self._prefix + b"%012d" % self._made
        self.puts.append(client.begin(PUT, pb.PutRequest(key=key, value=VALUE)))
        return self.puts[-1]

    def _receive(self, patience: Patience) -> None:
        due = self._resting[0][0] - _clock() if self._resting else LOOK_EVERY
        if not self._loop.sleep(min(due, LOOK_EVERY)):
            patience.check(lambda: f"{len(self._open)} of the modest clients wait")
            return
        patience.progress()
        for wire, done in self._loop.turn(0):
            client = self._clients[wire]
            client.settle(done)
            call = self._open.get(client)
            if call is not None and call.ended is not None:
                del self._open[client]
                self._resting.append((call.ended + REST, client))
            if wire.connection.out:
                self._loop.send(wire)

    def forget(self) -> None:
        """Measure from now on."""
        self.puts.clear()
        self.gets.clear()

    def verify(self, client: Client) -> None:
        """Every good put must have left its key, and been seen by the get after it."""
        failed = len(self.failures())
        found = client.count(self._prefix)
        if not self._made - failed <= found <= self._made:
            raise LoadError(f"{failed} of {self._made} puts failed, but there are {found} keys")
        good = [call for call in self.gets if call.failure is None]
        unseen = sum(not call.result(pb.RangeResponse).kvs for call in good)
        if unseen > failed:
            raise LoadError(f"{unseen} gets did not find what had been put")

    def failures(self) -> list[Failure]:
        return [call.failure for call in (*self.puts, *self.gets) if call.failure is not None]

    def sample(self) -> Sample:
        puts, gets = (_waited(calls) for calls in (self.puts, self.gets))
        return {
            **latencies(puts),
            "max_ms": max(*puts, *gets) * 1e3,  # a single stall may hit only gets
            **latencies(gets, "read_"),
            "failed": float(len(self.failures())),
        }


def _waited(calls: Sequence[Call]) -> list[float]:
    """Seconds; a call that failed has waited, too."""
    return [call.ended - call.started for call in calls if call.ended is not None]


@dataclass(frozen=True, slots=True)
class Beside:
    """Modest clients beside one attack."""

    name: str
    title: str
    attack: Attack
    store: Store
    say: Say

    def prepare(self, member: Server) -> None:
        self.store.fill(member)

    def round(self, member: Server, number: int, settings: Settings) -> Sample:
        prefix = b"%s/%d/" % (self.name.encode(), number)
        with (
            closing(Neighbour(member.port, self.attack, self.store)) as neighbour,
            closing(Modest(member.port, prefix)) as modest,
            quiet(),
        ):
            modest.run_for(settings.warm_up)
            modest.forget()
            busy = self._measure(member, modest, neighbour, settings.seconds)
            modest.finish()
            neighbour.stop()
        with_client(member, modest.verify)
        self._tell(member, modest, neighbour)
        _calm(member)
        return {
            **modest.sample(),
            "attacks": float(neighbour.answered),
            "attacks_refused": float(neighbour.refused),
            **busy,
        }

    def _measure(
        self, member: Server, modest: Modest, neighbour: Neighbour, seconds: float
    ) -> Sample:
        """All at once, for so long; returns who else used the machine."""
        meter = Meter(member)
        meter()
        began, before = _clock(), neighbour.cpu_seconds()
        neighbour.begin()
        modest.run(lambda: _enough(neighbour, _clock() - began - seconds))
        used = (neighbour.cpu_seconds() - before) / (_clock() - began)
        meter()
        others = meter.costs(len(modest.puts))["others_busy"] - used
        return {"neighbour_busy": used, "others_busy": max(0.0, others)}

    def _tell(self, member: Server, modest: Modest, neighbour: Neighbour) -> None:
        """Why requests failed."""
        who = f"{self.name}: {member.program.label}"
        failures = modest.failures()
        if failures:
            self.say(f"{who}: {len(failures)} requests failed, the first: {failures[0].message}")
        if neighbour.refused:
            self.say(f"{who}: the neighbour was refused: {neighbour.refusal}")


def _enough(neighbour: Neighbour, longer: float) -> bool:
    """Whether it was measured for so many seconds longer than needed that it can end."""
    return longer >= (0 if neighbour.look() else FIRST_ROUND)


def _calm(member: Server) -> None:
    """Wait until a server is done with what the neighbour left, so that the next is alone."""
    deadline = _clock() + CALM_TIMEOUT
    began, used = _clock(), member.cpu_seconds()
    while _clock() < deadline:
        time.sleep(0.2)
        before = began, used
        began, used = _clock(), member.cpu_seconds()
        if used - before[1] < CALM * (began - before[0]):
            return


def of_neighbours(keys: int, say: Say) -> list[Workload]:
    """The workloads of ``--neighbour`` with a store of so many keys, the quiet one first."""
    store = Store(max(IN_ONE_TXN, keys // IN_ONE_TXN * IN_ONE_TXN))
    ranges = f"{attacks.RANGES} ranges at once, sorting {store.sorted:,} keys"
    txn = f"a transaction that sorts {store.keys:,} keys {attacks.SORTS} times"
    kinds: tuple[tuple[str, str, Attack], ...] = (
        ("quiet", "nobody else", attacks.nothing),
        ("ranges", ranges, attacks.sorted_ranges),
        ("watches", f"{store.watches:,} watches on one stream", attacks.watches),
        ("txn", txn, attacks.sorted_txn),
        ("large", f"a range of {store.large} values of 1 MB", attacks.large_range),
        ("leases", f"a list of {store.leases:,} leases", attacks.lease_list),
        ("lease-keys", f"a lease's {store.leased:,} keys", attacks.lease_keys),
        ("count", f"a count of {store.keys:,} keys, old revision", attacks.old_count),
        ("history", f"a watch that begins {store.keys:,} events ago", attacks.history),
        ("snapshots", f"{attacks.SNAPSHOTS} backups that nobody reads", attacks.snapshots),
        ("delete", f"{store.again:,} keys deleted and put again", attacks.delete_range),
    )
    return [Beside(f"neighbour-{name}", title, do, store, say) for name, title, do in kinds]


class Kept(Member):
    """A member that stays up, with its data, from one workload to the next."""

    def start(self, ask: Ask = first_get) -> float:
        if not self.running():
            return super().start(ask)
        self.reset_peak()
        return 0.0

    def discard(self) -> None:
        """That is for `keeping` to do."""


@contextmanager
def keeping() -> Iterator[Make]:
    """Makes one member of each program, for all workloads."""
    members: dict[str, Kept] = {}

    def make(program: Program, root: Path, workload: Workload) -> Server:
        if program.label not in members:
            members[program.label] = Kept(program, root)
        return members[program.label]

    try:
        yield make
    finally:
        for member in members.values():
            Member.discard(member)


def table(outcomes: Sequence[Outcome], labels: Sequence[str]) -> str:
    """Puts beside each neighbour, and whether the second server keeps its promise."""
    width = max(len(outcome.title) for outcome in outcomes)
    lines = [
        f"ms: p50 and p99 of puts, worst of all; {labels[1]} promises a p99 of {P99_MS:.0f} "
        f"and a worst of {WORST_MS:.0f}",
        "  ".join([" " * width, *(label.rjust(24) for label in labels)]),
    ]
    for outcome in outcomes:
        cells = [_cells(outcome, label) for label in labels]
        lines.append("  ".join([outcome.title.ljust(width), *cells, verdict(outcome, labels[1])]))
    return "\n".join(lines)


def _cells(outcome: Outcome, label: str) -> str:
    summary = outcome.summary(label)
    if not summary:
        return "FAILED".rjust(24)
    figures = (summary["p50_ms"].middle, summary["p99_ms"].middle, summary["max_ms"].high)
    return "".join(f"{value:8,.1f}" for value in figures)


def verdict(outcome: Outcome, label: str) -> str:
    """Whether both bounds hold: the p99's median, and the longest wait of all rounds."""
    summary = outcome.summary(label)
    if not summary or label in outcome.errors:
        return "FAILED"
    holds = summary["p99_ms"].middle <= P99_MS and summary["max_ms"].high <= WORST_MS
    return "holds" if holds else "TOO SLOW"
