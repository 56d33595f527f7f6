"""Makes the server panic at each failpoint under load, and checks that no write is lost or
partially applied."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from harness.failpoint_client import FailpointClient
from harness.grpc_client import DEFRAGMENT, LEASE_TTL, GrpcClient
from harness.member_process import MemberFactory
from harness.prerequisites import require_prerequisite, skip_unless
from tests.e2e.crash.crash_runner import CrashRunner
from tests.e2e.crash.workload import (
    ClientState,
    Epoch,
    compact_old_revisions,
    make_client_states,
)

MEMBER_FLAGS = ["--log-level=warn", "--snapshot-count=60", "--compaction-batch-limit=2"]
"""Two of the failpoints lie between the batches of a compaction, so it must have several."""
FAILPOINT_TIMEOUT_SECONDS = 60.0

# The failpoints are grouped by the activity that triggers them.
WORKLOAD_FAILPOINTS = [
    "raftBeforeSave",
    "raftAfterSave",
    "raftBeforeLeaderSend",
    "raftBeforeAdvance",
    "localSnapshotBeforeSave",
    "localSnapshotAfterSave",
    "localSnapshotAfterWALRelease",
    "raftBeforeWALSaveSnaphot",
    "walBeforeSync",
    "walAfterSync",
    "beforeCommit",
    "afterCommit",
    "beforeStartDBTxn",
    "afterStartDBTxn",
    "beforeWritebackBuf",
    "afterWritebackBuf",
    "commitBeforePreCommitHook",
    "commitAfterPreCommitHook",
    "beforeApplyOneEntryNormal",
    "beforeSendWatchResponse",
    "beforeLookupWhenLeaseTimeToLive",
    "beforeRangeStreamChunk",
]
COMPACTION_FAILPOINTS = [
    "compactBeforeSetFinishedCompact",
    "compactAfterSetFinishedCompact",
    "compactBeforeCommitBatch",
    "compactAfterCommitBatch",
    "compactAfterAcquiredBatchTxLock",
    "compactBeforeCommitScheduledCompact",
    "compactAfterCommitScheduledCompact",
]
DEFRAG_FAILPOINTS = ["defragBeforeCopy", "defragBeforeRename"]
STARTUP_FAILPOINTS = ["beforeApplyOneConfChange", "beforePublishing"]

# A single-member cluster never hits the failpoints that involve followers, incoming snapshots or
# forwarded lease requests. Failpoints that return an error instead of crashing are also excluded.
EXCLUDED_FAILPOINTS = {
    "raftBeforeFollowerSend",
    "raftDropHeartbeat",
    "raftBeforeSaveSnap",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeApplySnap",
    "raftAfterApplySnap",
    "snapDBRenameBeforeDirSync",
    "snapDBDirSyncError",
    "applyBeforeOpenSnapshot",
    "applyAfterOpenSnapshot",
    "afterIsMemberExist",
    "beforeCheckpointInLeaseRenew",
    "beforeLookupWhenForwardLeaseTimeToLive",
    "beforeServeHTTPLeaseRenew",
    "defragOpenFileError",
    "defragdbFail",
}
DEFAULT_FAILPOINTS = {
    "raftBeforeSave",
    "commitAfterPreCommitHook",
    "compactBeforeSetFinishedCompact",
}


def skip_if_long_only(name: str, config: pytest.Config) -> None:
    if name not in DEFAULT_FAILPOINTS and not config.getoption("long"):
        pytest.skip("only runs with --long")


@pytest.mark.parametrize("name", [*WORKLOAD_FAILPOINTS, *COMPACTION_FAILPOINTS, *DEFRAG_FAILPOINTS])
def test_panic_under_load_loses_no_data(
    members: MemberFactory, kvorum: Path, seed: int, name: str, pytestconfig: pytest.Config
) -> None:
    skip_if_long_only(name, pytestconfig)
    member = members(kvorum, flags=MEMBER_FLAGS)
    failpoints = FailpointClient(member)
    member.start()
    skip_unless(name in failpoints.fetch_names(), f"the server has no failpoint {name}")
    runner = CrashRunner(member, seed, make_client_states(seed, compacting=False))
    # There must be enough old revisions to compact.
    while name in COMPACTION_FAILPOINTS and runner.state.revision < 100:
        runner.run_crash_cycle(runner.kill_at_random_time)

    def panic_at_failpoint(epoch: Epoch) -> None:
        trigger_failpoint(name, member.endpoint)  # once without the panic
        assert epoch.wait_for_acks(runner.rng.randint(20, 120), FAILPOINT_TIMEOUT_SECONDS)
        failpoints.set(name, "panic")
        # A compactor that started earlier might have left nothing to compact.
        if name in COMPACTION_FAILPOINTS:
            epoch.start_client(ClientState("compact", compact_old_revisions, seed))
        trigger_failpoint(name, member.endpoint)
        assert member.wait_exit(timeout=FAILPOINT_TIMEOUT_SECONDS) != 0
        assert "panic" in member.log_text(), "the log does not mention the panic"

    runner.run_crash_cycle(panic_at_failpoint)


def trigger_failpoint(name: str, endpoint: str) -> None:
    """If the regular workload does not trigger this failpoint, send a request that does."""
    with GrpcClient(endpoint) as client:
        if name == "beforeLookupWhenLeaseTimeToLive":
            client.call_raw(
                LEASE_TTL.path, LEASE_TTL.request(ID=1).SerializeToString(), timeout=5.0
            )
        elif name in DEFRAG_FAILPOINTS:
            client.call_raw(DEFRAGMENT.path, b"")
        elif name == "beforeRangeStreamChunk":
            client.call_raw("/etcdserverpb.KV/RangeStream", b"\x0a\x01\0\x12\x01\0", timeout=5.0)


@pytest.mark.parametrize("name", STARTUP_FAILPOINTS)
def test_panic_during_first_start_leaves_usable_data_dir(
    members: MemberFactory, kvorum: Path, seed: int, name: str, pytestconfig: pytest.Config
) -> None:
    skip_if_long_only(name, pytestconfig)
    member = members(kvorum, flags=MEMBER_FLAGS)
    failpoints = FailpointClient(member)
    member.start()
    skip_unless(name in failpoints.fetch_names(), f"the server has no failpoint {name}")
    member.stop()
    fresh = members(kvorum, flags=MEMBER_FLAGS)
    fresh.spawn({"GOFAIL_FAILPOINTS": f"{get_full_failpoint_name(failpoints, name)}=panic"})
    try:
        assert fresh.wait_exit(timeout=FAILPOINT_TIMEOUT_SECONDS) != 0
    except subprocess.TimeoutExpired:
        pytest.fail(f"{name} never fired")
    runner = CrashRunner(fresh.start(), seed)
    runner.verify_unchanged()
    runner.run_crash_cycle(runner.kill_at_random_time)


def get_full_failpoint_name(failpoints: FailpointClient, name: str) -> str:
    return failpoints.names.get(name, name)


def test_every_failpoint_is_tested_or_excluded(members: MemberFactory, kvorum: Path) -> None:
    """A new failpoint must be added to one of the lists in this module."""
    member = members(kvorum, flags=MEMBER_FLAGS)
    failpoints = FailpointClient(member)
    member.start()
    available = failpoints.fetch_names()
    require_prerequisite(bool(available), "the server has no failpoints")
    tested = {*WORKLOAD_FAILPOINTS, *COMPACTION_FAILPOINTS, *DEFRAG_FAILPOINTS, *STARTUP_FAILPOINTS}
    assert available <= tested | EXCLUDED_FAILPOINTS
