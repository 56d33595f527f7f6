"""Tests that the server repairs torn WAL writes, but refuses to start if the WAL is corrupt in any
other way.

etcd uses the same WAL format, so each type of corruption is also applied to a real etcd server. The
two servers must agree on whether to start. If a server does start, it must serve a prefix of the
original history and persist new writes.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.grpc_client import DELETE_RANGE, PUT, RANGE, TXN, GrpcClient
from harness.member_process import (
    FAST_ELECTION_FLAGS,
    MemberExitedError,
    MemberFactory,
    MemberProcess,
)
from harness.polling import WaitTimeoutError
from harness.server_binaries import EtcdBinaries
from harness.wal_corruption import (
    WAL_CORRUPTIONS,
    WalCorruption,
    WalSegmentEditor,
    copy_sparse_directory,
)
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.history import Event, KeyValue
from tests.e2e.crash.crash_runner import read_event_log
from tests.e2e.crash.history_checks import check_events_unchanged

DEFAULT_CORRUPTIONS = {
    "torn record",
    "torn in the middle",
    "wrong crc at the end",
    "flip in the middle",
    "cut between records",
}
WRITE_COUNT = 150

# `WAL_ONLY_FLAGS` prevents database commits, so that the writes exist only in the WAL.
MEMBER_FLAGS = ["--log-level=warn", *FAST_ELECTION_FLAGS]
WAL_ONLY_FLAGS = [*MEMBER_FLAGS, "--backend-batch-interval=1h", "--backend-batch-limit=1000000"]


@dataclass(slots=True)
class CrashedDataDirTemplate:
    """The directory left behind by a killed server, along with the events stored in it. Each test
    works on its own copy of the directory."""

    binary: Path
    directory: Path
    events: list[Event]


@dataclass(slots=True)
class CorruptWalStartupResult:
    """The result of starting a server with a corrupt WAL."""

    state: str  # "serves", "refuses" or "hangs"
    log: str
    exit_code: int | None = None
    event_count: int = 0
    violation: str = ""


def make_data_dir_template(
    members: MemberFactory, binary: Path, flags: list[str]
) -> CrashedDataDirTemplate:
    member = members(binary, flags=flags).start()
    with GrpcClient(member.endpoint) as client:
        revision = write_mixed_requests(client, WRITE_COUNT)
    events = read_all_events(member.endpoint, revision)
    member.kill()
    return CrashedDataDirTemplate(binary, member.directory, events)


def write_mixed_requests(client: GrpcClient, count: int) -> int:
    """Send puts, deletions and transactions of various sizes. Return the last revision."""
    for number in range(count):
        key = b"key%02d" % (number % 30)
        if number % 10 == 7:
            reply = client.call(DELETE_RANGE, key=key)
        elif number % 10 == 8:
            puts = [pb.PutRequest(key=b"txn%d" % n, value=b"%d" % number) for n in range(3)]
            ops = [pb.RequestOp(request_put=put) for put in puts]
            reply = client.call(TXN, success=ops)
        else:
            reply = client.call(PUT, key=key, value=b"value %d " % number * (number % 13 + 1))
    return reply.header.revision


def read_all_events(endpoint: str, revision: int) -> list[Event]:
    with GrpcClient(endpoint) as client:
        return read_event_log(client, 1, revision)


class DataDirTemplateCache:
    """Creates templates on demand, one for each combination of binary and flags."""

    def __init__(self, members: MemberFactory) -> None:
        self._members = members
        self._templates: dict[tuple[Path, bool], CrashedDataDirTemplate] = {}

    def get(self, binary: Path, *, wal_only: bool) -> CrashedDataDirTemplate:
        key = (binary, wal_only)
        if key not in self._templates:
            flags = WAL_ONLY_FLAGS if wal_only else MEMBER_FLAGS
            self._templates[key] = make_data_dir_template(self._members, binary, flags)
        return self._templates[key]


@pytest.fixture(scope="module")
def data_dir_templates(module_members: MemberFactory) -> DataDirTemplateCache:
    return DataDirTemplateCache(module_members)


def make_member_with_corrupt_wal(
    members: MemberFactory, template: CrashedDataDirTemplate, corruption: WalCorruption, seed: int
) -> MemberProcess:
    """Create a member from a copy of the template, corrupt its WAL, and return the member."""
    member = members(template.binary, flags=MEMBER_FLAGS)
    copy_sparse_directory(template.directory / "data", member.data_dir)
    corruption.apply(WalSegmentEditor(member.wal_files()[-1], random.Random(seed)))
    return member


def start_and_check_member(
    member: MemberProcess, template: CrashedDataDirTemplate
) -> CorruptWalStartupResult:
    try:
        member.start(timeout=12.0)
    except MemberExitedError:
        return CorruptWalStartupResult("refuses", member.log_text(), member.exit_code)
    except WaitTimeoutError:
        member.kill()
        return CorruptWalStartupResult(
            "hangs", member.log_text(), violation="the server neither started nor exited"
        )
    return check_served_history(member, template)


def check_served_history(
    member: MemberProcess, template: CrashedDataDirTemplate
) -> CorruptWalStartupResult:
    """Check that the member serves a prefix of the original history and persists new writes."""
    with GrpcClient(member.endpoint) as client:
        revision = client.call(RANGE, key=b"x").header.revision
    events = read_all_events(member.endpoint, revision)
    result = CorruptWalStartupResult("serves", member.log_text(), event_count=len(events))
    if events != template.events[: len(events)]:
        result.violation = "the server has a different history"
        return result
    result.violation = check_new_writes_survive_restart(member, events)
    return result


def check_new_writes_survive_restart(member: MemberProcess, before: list[Event]) -> str:
    """Write some keys, restart the member, and check that the keys are still there. Return an error
    message if the check fails, or an empty string if it passes."""
    with GrpcClient(member.endpoint) as client:
        for number in range(8):
            reply = client.call_raw(
                PUT.path, pb.PutRequest(key=b"on%d" % number).SerializeToString(), timeout=5.0
            )
            if not reply.ok:
                return f"the server rejected a write: {reply.code} {reply.details}"
        if member.binary.name == "etcd":
            # Before etcd 3.5.5, a single member could acknowledge its last entry before writing it
            # to the log (etcd#14370). Finish with a no-op request, so that losing the last entry is
            # harmless.
            client.call(DELETE_RANGE, key=b"missing")
    member.kill()
    try:
        member.start()
    except MemberExitedError as error:
        return f"the server failed to restart: {error}"
    with GrpcClient(member.endpoint) as client:
        revision = client.call(RANGE, key=b"x").header.revision
    after = read_all_events(member.endpoint, revision)
    first = before[-1].kv.mod + 1 if before else 2
    new = [Event("put", KeyValue(b"on%d" % n, b"", first + n, first + n, 1)) for n in range(8)]
    return "; ".join(check_events_unchanged([*before, *new], after))


def skip_if_long_only(corruption: WalCorruption, config: pytest.Config) -> None:
    if corruption.name not in DEFAULT_CORRUPTIONS and not config.getoption("long"):
        pytest.skip("only runs with --long")


@pytest.mark.parametrize(
    "corruption", WAL_CORRUPTIONS, ids=lambda corruption: corruption.name.replace(" ", "-")
)
def test_corrupt_wal_is_repaired_or_rejected_like_etcd(
    members: MemberFactory,
    data_dir_templates: DataDirTemplateCache,
    etcd35: EtcdBinaries,
    kvorum: Path,
    corruption: WalCorruption,
    seed: int,
    pytestconfig: pytest.Config,
) -> None:
    skip_if_long_only(corruption, pytestconfig)
    results = []
    for binary in (etcd35.etcd, kvorum):
        template = data_dir_templates.get(binary, wal_only=True)
        results.append(
            start_and_check_member(
                make_member_with_corrupt_wal(members, template, corruption, seed), template
            )
        )
    etcd_result, kvorum_result = results
    print(
        f"etcd: {describe_startup_result(etcd_result)}\n"
        f"Kvorum: {describe_startup_result(kvorum_result)}"
    )
    assert kvorum_result.violation == ""
    assert kvorum_result.state in get_allowed_startup_states(etcd_result, corruption)
    check_startup_result(kvorum_result, corruption, data_dir_templates.get(kvorum, wal_only=True))


def get_allowed_startup_states(
    etcd_result: CorruptWalStartupResult, corruption: WalCorruption
) -> set[str]:
    """Return the acceptable startup results for Kvorum. Kvorum must behave like etcd, except that
    if etcd hangs or starts over, Kvorum must refuse to start."""
    if corruption.name == "no file":
        return {"refuses"}  # etcd serves an empty store, as if nothing had been written
    if corruption.name == "junk length word":
        # In etcd 3.6 and later, a record that extends past the end of the file is treated as a torn
        # write.
        return {"serves", "refuses"}
    return {"refuses"} if etcd_result.state == "hangs" else {etcd_result.state}


def check_startup_result(
    result: CorruptWalStartupResult, corruption: WalCorruption, template: CrashedDataDirTemplate
) -> None:
    if result.state == "serves":
        if corruption.preserves_data:
            assert result.event_count == len(template.events), "acknowledged writes were lost"
        return
    assert result.exit_code not in (0, None)
    assert '"level":"fatal"' in result.log or '"level":"panic"' in result.log, result.log
    assert "Traceback" not in result.log, result.log


def describe_startup_result(result: CorruptWalStartupResult) -> str:
    if result.state == "serves":
        return f"serves {result.event_count} events {result.violation}"
    lines = result.log.strip().splitlines() or [""]
    return f"{result.state}, exit code {result.exit_code}: {lines[-1][:300]}"


@pytest.mark.parametrize(
    "corruption", WAL_CORRUPTIONS, ids=lambda corruption: corruption.name.replace(" ", "-")
)
def test_wal_older_than_database_is_never_trusted(
    members: MemberFactory,
    data_dir_templates: DataDirTemplateCache,
    kvorum: Path,
    corruption: WalCorruption,
    seed: int,
    pytestconfig: pytest.Config,
) -> None:
    """Entries that were already applied to the database are missing from the WAL. If the server
    starts, it must not mistake new writes for entries that it has already applied."""
    skip_if_long_only(corruption, pytestconfig)
    template = data_dir_templates.get(kvorum, wal_only=False)
    result = start_and_check_member(
        make_member_with_corrupt_wal(members, template, corruption, seed), template
    )
    print(f"--seed {seed}: {describe_startup_result(result)}")
    assert result.violation == ""
    check_startup_result(result, corruption, template)


def test_history_check_detects_wrong_history(
    members: MemberFactory, data_dir_templates: DataDirTemplateCache, etcd35: EtcdBinaries
) -> None:
    """Verify that the check itself works. If the expected history is altered, the check must fail
    even though the WAL is intact."""
    template = data_dir_templates.get(etcd35.etcd, wal_only=True)
    wrong_events = list(template.events)
    wrong_events[20] = Event("put", wrong_events[20].kv._replace(value=b"never written"))
    wrong_template = CrashedDataDirTemplate(template.binary, template.directory, wrong_events)
    noop = WalCorruption("nothing", lambda log: None, preserves_data=True)
    result = start_and_check_member(
        make_member_with_corrupt_wal(members, template, noop, 1), wrong_template
    )
    assert "different history" in result.violation
    assert (
        start_and_check_member(
            make_member_with_corrupt_wal(members, template, noop, 1), template
        ).violation
        == ""
    )
