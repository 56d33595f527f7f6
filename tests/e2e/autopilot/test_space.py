"""The autopilot frees space in real clusters, and holds back when that would not be safe."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest

from harness.grpc_client import DELETE_RANGE, PUT, RANGE, STATUS, WATCH_PATH, GrpcClient
from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import (
    assert_same_state,
    call_member,
    join_cluster,
    move_leader,
    start_cluster,
)
from harness.server_binaries import EtcdBinaries
from harness.simulated_hosts import SimulatedHostFactory
from kvorum._operations.sidecar.insight.rules.autopilot import (
    LIVE_DATA,
    RECENT_HISTORY,
    UNARCHIVED_HISTORY,
)
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client import Error
from tests.e2e.autopilot.clusters import (
    AUTOPILOT_FLAGS,
    MIB,
    count_actions,
    fill_until_alarm,
    get_events,
    has_alarm,
    run_autopilot_command,
    start_three,
    wait_for_event,
    wait_for_recovery,
)

SMALL_QUOTA_FLAG = f"--quota-backend-bytes={8 * MIB}"


def test_alarm_is_cleared_after_resume(members: MemberFactory) -> None:
    cluster = leader, follower, _ = start_three(members, 8, *AUTOPILOT_FLAGS, "--unsafe-no-fsync")
    run_autopilot_command(follower, "pause")
    fill_until_alarm(leader)
    run_autopilot_command(follower, "pause")  # this is harmless, and works despite the alarm
    wait_for_event(cluster[0], "The database is filling up. The autopilot is paused")
    assert count_actions(cluster) == 0
    run_autopilot_command(follower, "resume")
    wait_for_recovery(follower)
    # Only some of the history was needed.
    call_member(leader, RANGE, key=b"k0", revision=assert_same_state(cluster) - 20)
    assert count_actions(cluster, "defragment") >= 3
    wait_for(
        lambda: "clearing the NOSPACE alarm, because" in run_autopilot_command(follower, "status"),
        "the event",
    )


@pytest.mark.long
@pytest.mark.parametrize("has_backups", [False, True])
def test_no_write_fails_at_ten_times_the_quota(members: MemberFactory, has_backups: bool) -> None:
    backups = [f"--backup-to=file://{members.directory}/archive"] if has_backups else []
    cluster = leader, follower, _ = start_three(members, 64, *AUTOPILOT_FLAGS, *backups)
    if has_backups:
        wait_for_event(cluster[0], "Full backup completed")
    bytes_per_second, value_bytes, batch = 4 * MIB, 16_000, 20
    batches, peak = 640 * MIB // (value_bytes * batch) + 1, 0
    watched: list[int] = []
    with GrpcClient(leader.endpoint) as writer, GrpcClient(follower.endpoint) as watcher:
        stream = watcher.open_stream(WATCH_PATH).start(
            lambda data: watched.extend(
                event.kv.mod_revision for event in pb.WatchResponse.FromString(data).events
            ),
            lambda _: None,
        )
        watch = pb.WatchCreateRequest(key=b"k", range_end=b"l", start_revision=2)
        stream.send(pb.WatchRequest(create_request=watch).SerializeToString())
        for number in range(batches):
            next_batch_at = time.monotonic() + value_bytes * batch / bytes_per_second
            puts = [
                pb.PutRequest(key=b"k%d/%d" % (number % 10, key), value=os.urandom(value_bytes))
                for key in range(batch)
            ]
            results = writer.call_concurrently(PUT.path, [put.SerializeToString() for put in puts])
            assert [result for result in results if not result.ok] == []
            peak = max(peak, writer.call(STATUS).dbSize, watcher.call(STATUS).dbSize)
            time.sleep(max(0, next_batch_at - time.monotonic()))
        wait_for(lambda: len(watched) >= batches * batch, "the last event")
    assert watched == list(range(2, 2 + batches * batch))
    assert "not backed up" not in get_events(cluster[0])
    print(f"{len(watched)} puts, {count_actions(cluster)} actions, peak {peak / MIB:.1f} MiB")


@pytest.mark.long
def test_full_cluster_recovers_within_30_seconds_of_restart(members: MemberFactory) -> None:
    cluster = start_three(members, 64)
    fill_until_alarm(cluster[0])
    for member in cluster:
        member.kill()
    started_at = time.monotonic()
    for member in cluster:
        member.flags += ["--autopilot", "--autopilot-min-history=10s"]
        member.spawn()
    wait_for_recovery(cluster[0])
    elapsed = time.monotonic() - started_at
    print(f"recovered after {elapsed:.1f} s")
    assert 10 < elapsed < 30


@pytest.mark.long
def test_live_data_is_reported_and_left_alone_until_deleted(members: MemberFactory) -> None:
    member = members(KVORUM_BINARY, flags=[SMALL_QUOTA_FLAG, *AUTOPILOT_FLAGS]).start()
    for number in range(60):
        call_member(member, PUT, key=b"key%d" % number, value=os.urandom(100_000))
    wait_for_event(member, LIVE_DATA)
    assert not has_alarm(member)
    assert b"kvorum_autopilot_blocked 1" in member.http_get("/metrics")[1]
    fill_until_alarm(member, keys=1000)
    assert LIVE_DATA in run_autopilot_command(member, "status")
    assert count_actions([member]) == 0
    call_member(member, DELETE_RANGE, key=b"k", range_end=b"l")
    wait_for_recovery(member)


@pytest.mark.long
def test_history_is_kept_while_the_archive_is_unavailable(members: MemberFactory) -> None:
    archive = members.directory / "archive"
    cluster = start_three(members, 8, *AUTOPILOT_FLAGS, f"--backup-to=file://{archive}")
    wait_for_event(cluster[0], "Full backup completed")
    moved = archive.rename(archive.with_name("moved"))
    archive.touch()
    fill_until_alarm(cluster[0])
    wait_for_event(cluster[0], UNARCHIVED_HISTORY)
    time.sleep(12)  # by now, the changes are in local files, which is not enough
    assert count_actions(cluster, "compact") == 0
    archive.unlink()
    moved.rename(archive)
    wait_for_recovery(cluster[0])
    assert "not backed up" not in get_events(cluster[0])


@pytest.mark.long
def test_nothing_happens_until_a_learner_is_back(members: MemberFactory) -> None:
    cluster = start_three(members, 8, *AUTOPILOT_FLAGS)
    learner = members(KVORUM_BINARY, name="n4", flags=[SMALL_QUOTA_FLAG, *AUTOPILOT_FLAGS])
    join_cluster(learner, cluster, is_learner=True).kill()
    fill_until_alarm(cluster[0])
    wait_for_event(cluster[0], "cannot act because n4 is not responding")
    time.sleep(6)
    assert count_actions(cluster) == 0
    learner.spawn()
    wait_for_recovery(cluster[0])
    assert "finished defragment" in learner.log_text()


@pytest.mark.long
def test_nothing_happens_beside_etcd(members: MemberFactory, etcd35: EtcdBinaries) -> None:
    ours = [members(KVORUM_BINARY, name=name, flags=AUTOPILOT_FLAGS) for name in ("n1", "n2")]
    cluster = start_cluster([*ours, members(etcd35.etcd, name="n3")], SMALL_QUOTA_FLAG)
    move_leader(cluster, ours[0])
    for command in ("pause", "resume"):
        run_autopilot_command(cluster[2], command)
    fill_until_alarm(ours[0])
    wait_for_event(ours[0], "n3 does not run Kvorum with --autopilot")
    assert "n3 does not run Kvorum" in run_autopilot_command(ours[1], "status").splitlines()[0]
    assert count_actions(ours) == 0
    assert_same_state(cluster)


def kill_sidecar(member: MemberProcess) -> None:
    assert member.process is not None
    pid = member.process.pid
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    [sidecar] = [
        id
        for id in children
        if "kvorum._operations.sidecar" in Path(f"/proc/{id}/cmdline").read_text()
    ]
    os.kill(int(sidecar), signal.SIGKILL)


@pytest.mark.long
@pytest.mark.parametrize("victim", ["sidecar", "leader"])
def test_recovery_is_finished_after_a_kill(members: MemberFactory, victim: str) -> None:
    # Members with a PYTHON variable are not forked, so their sidecars can be found by name.
    env = {"GOFAIL_FAILPOINTS": "defragBeforeRename=sleep(4000)", "PYTHONUNBUFFERED": "1"}
    cluster = [members(KVORUM_BINARY, name=f"n{number}", env=env) for number in (1, 2, 3)]
    leader, follower, _ = start_cluster(cluster, SMALL_QUOTA_FLAG, *AUTOPILOT_FLAGS)
    move_leader(cluster, leader)
    run_autopilot_command(leader, "pause")
    fill_until_alarm(leader)
    run_autopilot_command(leader, "resume")
    wait_for(lambda: "starting defragment" in follower.log_text(), "a defragmentation")
    if victim == "sidecar":
        kill_sidecar(leader)
    else:
        leader.kill()
        leader.spawn()
    wait_for_recovery(follower)
    assert_same_state(cluster)
    steps = ["starting defragment", "finished defragment"]
    entries = [entry for member in cluster for entry in member.log_entries()]
    entries.sort(key=lambda entry: entry["ts"])
    assert [entry["msg"] for entry in entries if entry["msg"] in steps] == 3 * steps


@pytest.mark.long
def test_restored_history_counts_as_new(members: MemberFactory, tmp_path: Path) -> None:
    old = members(KVORUM_BINARY, flags=[SMALL_QUOTA_FLAG]).start()
    fill_until_alarm(old)
    new = members(KVORUM_BINARY, flags=[*old.flags, "--autopilot", "--autopilot-min-history=10s"])
    snapshot = tmp_path / "snapshot.db"
    save = [f"{KVORUM_BINARY}ctl", f"--endpoints={old.endpoint}", "snapshot", "save"]
    subprocess.run([*save, snapshot], check=True)
    identity = [flag for flag in new.build_command() if flag.startswith(("--n", "--d", "--init"))]
    subprocess.run([f"{KVORUM_BINARY}utl", "snapshot", "restore", snapshot, *identity], check=True)
    started_at = time.monotonic()
    new.spawn()
    wait_for_event(new, RECENT_HISTORY)
    wait_for_event(new, "The autopilot is compacting")
    assert time.monotonic() - started_at > 10
    wait_for_recovery(new)


@pytest.mark.long
def test_kvorum_up_has_an_autopilot_that_only_root_can_pause(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    machines = SimulatedHostFactory(tmp_path)
    request.addfinalizer(machines.close)
    hosts = first, second, third = [machines(name) for name in ("n1", "n2", "n3")]
    third.up("--join", second.up("--join", first.up()))
    first.run_ctl("user", "add", "app:secret")
    assert "permission denied" in first.run_ctl("--user=app:secret", "autopilot", "pause", code=1)
    first.run_ctl("autopilot", "pause")
    for host in hosts:
        host.stop()
        with Path(host.member_dir.config_file).open("a") as config:
            config.write(f"quota-backend-bytes: {8 * MIB}\nautopilot-min-history: {10**9}\n")
        host.spawn_kvorum_up()
        host.wait_for_line("is ready")
    with first.make_client() as client, suppress(Error):
        for _ in range(200):
            client.put("key", os.urandom(100_000))
    assert "NOSPACE" in first.run_ctl("alarm", "list")
    assert second.run_ctl("autopilot", "status").startswith("The autopilot is paused.")
    third.run_ctl("autopilot", "resume")
    wait_for(lambda: not first.run_ctl("alarm", "list"), "the end of the alarm", interval=0.5)
    assert first.run_ctl("put", "key", "value") == "OK\n"
