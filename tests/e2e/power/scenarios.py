"""What members are doing when the power fails. Each scenario runs once, and is then replayed."""

from __future__ import annotations

import random
import re
import signal
import subprocess
import zlib
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from harness.etcd37_build import ensure_etcd37
from harness.grpc_client import GrpcClient
from harness.member_process import KVORUM_BINARY
from harness.polling import wait_for
from harness.seccomp import make_filter_prefix
from kvorum._wire.pb import insightpb, mvccpb
from tests.e2e.power.cuts import Run
from tests.e2e.power.disk import Disk, now
from tests.e2e.power.drive import LOSSES
from tests.e2e.power.history import MEDIUM, MIXED, SMALL, Content, Sizes, read_content
from tests.e2e.power.members import Member, sort_leader_first, start_all
from tests.integration.operations.backup.archive_fixture import ArchiveFixture

FEW_ENTRIES = "--snapshot-count=40"


def _replay_start(run: Run, *members: Member, running: Sequence[Member] = ()) -> None:
    start = now()
    start_all(*members)
    run.history.write_some(members[0], 2)
    run.replay([*running, *members], start)


def _replay_load(run: Run, writers: list[Member], sizes: Sizes, flush_seconds: float = 0) -> None:
    members = list(dict.fromkeys(writers))
    start_all(*members)
    for member in members:
        member.disk.sync()  # so that a server without syncs has files to start from
        member.disk.set_faults(flush_seconds)
    start = now()
    run.history.start_writers(writers, sizes)
    run.history.wait_for_writes(300)
    run.replay(members, start)


def _start_with_history(run: Run, size: int) -> Member:
    start_all(member := run.create_member())
    with member.connect() as db:
        for _ in range(4):
            run.history.write_many(db, random.sample(range(2000), 1500), size)
    run.history.write_some(member, 20)
    return member


def _compact(member: Member) -> None:
    with member.connect() as db:
        member.run_ctl("compact", "--physical", db.revision()).check_returncode()


# Scenarios that are short enough to be cut at every flush


def first_start(run: Run) -> None:
    _replay_start(run, run.create_member())


def local(run: Run) -> None:
    _replay_start(run, run.create_member().use_local())


def adoption(run: Run) -> None:
    """``embed.join`` takes over the directory of ``embed.local``."""
    start_all(member := run.create_member().use_local())
    run.history.write_some(member, 20)
    member.stop()
    _replay_start(run, member.use_join([member]))


def leader_change(run: Run) -> None:
    """A follower learns of a term from its entries, and writes both in one batch."""
    members = run.create_cluster("--heartbeat-interval=50", "--election-timeout=500")
    start_all(*members)
    leader, successor, follower = sort_leader_first(members)
    run.history.write_some(follower, 2)
    follower.disk.send_signal(signal.SIGSTOP)
    start = now()
    run.history.write_some(successor, 1)
    leader.stop()  # with the follower's disk frozen, no write commits until the leader is back
    start_all(leader)
    run.history.write_some(successor, 4, (9000,))
    follower.disk.send_signal(signal.SIGCONT)
    run.history.write_some(follower, 1)
    run.replay(members, start, flushing=follower)


# Other scenarios


def writes(run: Run) -> None:
    """With one client and a fast disk, the event loop syncs."""
    _replay_load(run, [run.create_member(FEW_ENTRIES)], SMALL)


def parallel_writes(run: Run) -> None:
    """The kernel syncs, and a thread does for large values."""
    _replay_load(run, [run.create_member(FEW_ENTRIES)] * 4, MIXED)


def slow_disk(run: Run) -> None:
    _replay_load(run, [run.create_member(FEW_ENTRIES)] * 4, MIXED, flush_seconds=0.01)


def without_aio(run: Run) -> None:
    member = run.create_member(FEW_ENTRIES)
    member.command = [*make_filter_prefix("ENOSYS", "io_setup"), *member.command]
    _replay_load(run, [member] * 4, MIXED, flush_seconds=0.003)


def rotation(run: Run) -> None:
    start_all(member := run.create_member("--snapshot-count=10", "--max-wals=1"))
    with member.connect() as db:
        while not any(member.directory.glob("member/wal/0000000000000001-*")):
            start = now()
            run.history.write(db, "large", 900_000)
            if db.revision() % 10 == 0:
                db.cluster.compact(db.revision())
    run.history.write_some(member, 2)
    run.replay([member], start)


def compaction(run: Run) -> None:
    member, start = _start_with_history(run, 200), now()
    run.history.start_writers([member], SMALL, 0.2)
    _compact(member)
    run.history.wait_for_writes(2)
    run.replay([member], start)


def defragmentation(run: Run) -> None:
    """The old file is large enough to be truncated in steps."""
    _compact(member := _start_with_history(run, 3000))
    run.history.start_writers([member], SMALL, 0.3)
    start = now()
    member.run_ctl("defrag").check_returncode()
    run.history.wait_for_writes(8)
    run.replay([member], start)


def index(run: Run) -> None:
    """A member writes its index after 30,000 changes, and before a compaction."""
    start_all(member := run.create_member())
    with member.connect() as db:
        for _ in range(7):
            run.history.write_many(db, random.sample(range(6000), 4200))
        start = now()
        run.history.write_many(db, range(1000))
    run.history.write_some(member, 3)
    _compact(member)
    run.replay([member], start)


def stop(run: Run) -> None:
    start_all(member := run.create_member())
    run.history.write_some(member, 50)
    start = now()
    member.stop()
    member.disk.sync()
    run.replay([member], start)


def second_cut(run: Run) -> None:
    """The power fails again while the member recovers from a torn write."""
    start_all(member := run.create_member(FEW_ENTRIES))
    run.history.start_writers([member] * 3, MIXED)
    run.history.wait_for_writes(100)
    member.disk.stall(after=random.randrange(6))
    wait_for(lambda: member.disk.has_stalled, "a flush")
    recording = member.disk.unplug()
    run.history.stop_writers()
    member.disk.boot(recording, loss="sectors", seed=random.getrandbits(32))
    _replay_start(run, member)


def migration(run: Run) -> None:
    """The first start on a directory of etcd."""
    member = run.create_member()
    member.command[0] = ensure_etcd37()[0]
    start_all(member)
    run.history.write_some(member, 60)
    member.stop()
    member.command[0] = KVORUM_BINARY
    _replay_start(run, member)


def restore(run: Run) -> None:
    """An interrupted restore can be repeated, and a finished one is complete."""
    source = _start_with_history(run, 100)
    backup = source.log_path.with_suffix(".db")
    source.run_ctl("snapshot", "save", backup).check_returncode()
    source.disk.unplug()
    member, start = run.create_member(), now()
    command = [f"{KVORUM_BINARY}utl", "snapshot", "restore", backup, *member.identity]
    subprocess.run(command, check=True, capture_output=True)
    finished = now()

    def repeat(moment: int) -> None:
        if moment < finished and not (member.directory / "member").exists():
            subprocess.run(command, check=True, capture_output=True)

    run.replay([member], start, prepare=repeat)


def backups(run: Run) -> None:
    """A cut never leaves a damaged archive. Soon after the start, it has the newest revision."""
    disk = Disk(run.file_system)
    url = (disk.path / "archive").as_uri()
    start_all(member := Member(disk, f"--backup-to={url}"))

    def back_up() -> None:
        with member.connect() as db:
            revision = db.put("last", "")

        def is_archived() -> bool:
            request = insightpb.BackupsRequest(wish=insightpb.BackupsRequest.CHANGES)
            with GrpcClient(member.address) as client:
                result = client.call_raw("/insightpb.Insight/Backups", request.SerializeToString())
            reports = insightpb.BackupsResponse.FromString(result.body).reports
            assert not any(report.damage for report in reports), reports
            return any(report.full_name and report.archived >= revision for report in reports)

        wait_for(is_archived, "a backup")

    def restore_keys() -> Content:
        with TemporaryDirectory() as directory:
            _, records = ArchiveFixture(Path(directory), url).restore_keys(prefix=b"k/")
        pairs = map(mvccpb.KeyValue.FromString, records.values())
        return {kv.key.decode(): (zlib.crc32(kv.value), kv.mod_revision) for kv in pairs}

    def check() -> None:
        back_up()
        assert restore_keys() == read_content(member)

    back_up()
    start = now()
    for number in range(8):
        run.history.write_some(member, 1, MIXED)
        back_up()
        if number % 4 == 1:
            member.run_ctl("backup", "now").check_returncode()
    run.replay([member], start, prepare=lambda _: restore_keys(), check=check)


def up(run: Run) -> None:
    _replay_start(run, run.create_member().use_up())


def up_join(run: Run) -> None:
    start_all(first := run.create_member().use_up())
    run.history.write_some(first, 10)
    token = re.findall(r"kv1\.\S+", first.run_ctl("member", "token").stdout)[0]
    second = run.create_member().use_up("--join", token)
    # Until it has a log, the command exits if the first member is not back yet.
    wait = f'until KVORUM_DIR={first.directory} "$1"ctl member list >/dev/null 2>&1; do :; done'
    wait = f"ls {second.directory}/data/member/wal/*.wal >/dev/null 2>&1 || {wait}"
    second.command = ["sh", "-c", f'{wait}; exec "$@"', "sh", *second.command]
    _replay_start(run, second, running=[first])


def join(run: Run) -> None:
    members = [run.create_member() for _ in range(3)]
    _replay_start(run, *(member.use_join(members) for member in members))


def cluster_first_start(run: Run) -> None:
    _replay_start(run, *run.create_cluster())


def cluster_writes(run: Run) -> None:
    _replay_load(run, run.create_cluster(FEW_ENTRIES), MIXED, flush_seconds=0.003)


def snapshot(run: Run) -> None:
    """A follower that was down receives the leader's database."""
    members = run.create_cluster("--snapshot-count=20", "--snapshot-catchup-entries=10")
    start_all(*members)
    *running, follower = sort_leader_first(members)
    follower.disk.boot(follower.disk.unplug())
    run.history.write_some(running[0], 150, MEDIUM)
    start = now()
    start_all(follower)
    assert "applied snapshot" in follower.log_path.read_text(), "no snapshot was needed"
    run.replay(members, start, flushing=follower)


def one_of_three(run: Run) -> None:
    """The leader or a follower loses its power, while the others keep serving. Every third cut is
    of all three."""
    members = run.create_cluster(FEW_ENTRIES, "--snapshot-catchup-entries=20")
    start_all(*members)
    while run.starts < (run.max_starts or 9) and not run.failures:
        members, loss = sort_leader_first(members), random.choice(LOSSES)
        victims = (members[:1], members[2:], members)[run.starts % 3]
        run.history.start_writers(members, MEDIUM, 0.03)
        run.history.wait_for_writes(random.randrange(20, 60))
        for member in victims:
            member.disk.stall(after=random.randrange(4))
        wait_for(lambda disks=victims: any(one.disk.has_stalled for one in disks), "a flush")
        recordings = {member: member.disk.unplug() for member in victims}
        for member, recording in recordings.items():
            member.disk.boot(recording, loss=loss, seed=random.getrandbits(32))
            member.start()
        run.history.stop_writers()
        cut = f"cut {run.starts}, losing {loss}"
        run.check_content(cut, run.check_start(cut, members))


EXHAUSTIVE = (first_start, local, adoption, leader_change)
SAMPLED = (
    *(writes, parallel_writes, slow_disk, without_aio, rotation, compaction, defragmentation),
    *(index, stop, second_cut, migration, restore, backups, up, up_join, join),
    *(cluster_first_start, cluster_writes, snapshot, one_of_three),
)
