"""A leader whose data is not cached keeps its leadership, and reads only what it needs."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

import pytest

from bench.large import machine
from bench.large.dataset import write_pairs
from harness.grpc_client import COMPACT, STATUS
from harness.member_process import MemberFactory, MemberProcess
from harness.prerequisites import skip_unless
from harness.process_cluster import call_member, move_leader, start_cluster
from kvorum import Client

pytestmark = [pytest.mark.slow, pytest.mark.root]

KEYS = 700
"""The keys of each prefix. Their values fit into one step, and take 3.5 seconds to read."""
READS_PER_SECOND = 200
VALUE_BYTES = 1400
PREFIXES = 20


def list_keys(db: Client) -> None:
    assert len(list(db.range(prefix="0/"))) == KEYS


def watch_large_delete(db: Client) -> None:
    with db.watch(prefix="1/", previous=True) as events:
        db.delete(prefix="1/")
        assert all(event.previous for event in islice(events, KEYS))


def watch_history(db: Client) -> None:
    start = min(entry.mod_revision for entry in db.range(prefix="2/"))
    with db.watch(prefix="2/", after=start - 1, previous=True) as events:
        assert all(event.previous for event in islice(events, KEYS))


READERS: tuple[Callable[[Client], None], ...] = (list_keys, watch_large_delete, watch_history)


@pytest.fixture
def cgroups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[machine.Cgroups]:
    skip_unless(machine.has_cgroups(), "requires root and cgroup v1")
    skip_unless(machine.find_device(tmp_path).exists(), "requires a block device")
    monkeypatch.setattr(machine, "READS_PER_SECOND", READS_PER_SECOND)
    cgroups = machine.Cgroups("cold")
    cgroups.limit_reads(tmp_path)
    yield cgroups
    cgroups.remove()


def fill(member: MemberProcess) -> None:
    """Write keys in random order, and then overwrite one prefix."""
    rng = random.Random(0)
    keys = [b"%d/%d" % (prefix, number) for prefix in range(PREFIXES) for number in range(KEYS)]
    rng.shuffle(keys)
    write_pairs(member.client_port, ((key, rng.randbytes(VALUE_BYTES)) for key in keys))
    revision = call_member(member, STATUS).header.revision
    call_member(member, COMPACT, revision=revision, physical=True)  # this also writes the index
    write_pairs(member.client_port, ((b"2/%d" % n, b"") for n in range(KEYS)), puts_per_txn=1)


def test_cold_reads_do_not_depose_the_leader(
    cgroups: machine.Cgroups, members: MemberFactory, kvorum: Path
) -> None:
    cluster = start_cluster([members(kvorum, name=f"m{n}") for n in range(3)], "--ui=off")
    cold = cluster[0]
    fill(cold)
    cold.stop()
    machine.drop_page_cache(cold.data_dir)
    cold.start()
    move_leader(cluster, cold)
    assert cold.process is not None
    cgroups.add_process(cold.process.pid)
    term = call_member(cold, STATUS).raftTerm
    with Client(cold.endpoint, timeout=60) as db:
        for read in READERS:
            before = cgroups.count_reads(), cgroups.count_read_mib()
            read(db)
            assert call_member(cluster[1], STATUS).raftTerm == term, read.__name__
            assert cgroups.count_reads() - before[0] > KEYS / 2, "the data was cached"
            assert cgroups.count_read_mib() - before[1] < 4, read.__name__
