"""Compare kvorumutl with etcdutl 3.7, using the same arguments and the same files."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from harness.member_process import MemberFactory
from harness.process_cluster import wait_for_storage_version
from harness.server_binaries import EtcdBinaries
from kvorum._member.raft.codec import decode_conf_change
from kvorum._member.wal.reader import find_latest_snapshot, read_log
from tests.integration.cli.utl_runners import (
    EtcdutlRunner,
    KvorumutlRunner,
    copy_directory,
    parse_help_flags,
)

OUTPUT_FORMATS = ["simple", "fields", "json", "table", "protobuf", "nonsense"]

KNOWN_DIFFERENCES = {
    "snapshot status damaged": "kvorumutl locates the corruption; etcdutl prints bbolt's error",
    "hashkv damaged": "etcdutl panics and exits with code 2",
    "snapshot restore damaged --data-dir new": "kvorumutl prints the hash in hex and gives advice",
    "version": "kvorumutl also prints its own version",
    "completion bash": "kvorumutl has its own completion script",
    "migrate": "--target-version is optional with --to-etcd, so it is checked later",
    "migrate --data-dir data --target-version a.b": "etcdutl prints a Go library's error",
}
"""Command lines whose output is allowed to differ from etcdutl's. Each value explains the
difference."""

COMMAND_LINES = [
    "version",
    "bogus",
    "snapsht",
    "--bogus",
    "defrag",
    "defrag --data-dir",
    "defrag --data-dir none",
    "defrag --data-dir data",
    "defrag --data-dir data extra",
    "hashkv",
    "hashkv none",
    "hashkv a b",
    "hashkv backup --rev 5",
    "hashkv backup --rev 6",
    "hashkv backup --rev 8",
    "hashkv backup --rev 999",
    "hashkv backup --rev x",
    "hashkv data/member/snap/db",
    "snapshot status",
    "snapshot status none",
    "snapshot status backup extra",
    "snap stat backup",
    "snapshot status data/member/snap/db",
    "snapshot restore",
    "snapshot restore none",
    "snapshot restore backup --data-dir data",
    "snapshot restore backup --data-dir new --wal-dir data",
    "snapshot restore backup --data-dir new --name other",
    "snapshot restore backup --data-dir new --bump-revision 5",
    "snapshot restore backup --data-dir new --mark-compacted",
    "snapshot restore backup --data-dir new --bump-revision x",
    "snapshot restore backup --data-dir new --initial-cluster default=nonsense",
    "snapshot restore backup --initial-cluster=a=http://h:1,default=http://h:1"
    " --initial-advertise-peer-urls=http://h:1",
    "snapshot restore data/member/snap/db --data-dir new",
    "snapshot restore data/member/snap/db --data-dir new --skip-hash-check",
    "snapshot restore backup --data-dir new",
    "migrate --data-dir data",
    "migrate --data-dir none --target-version 3.6",
    "migrate --data-dir data --target-version 3.6.1",
    "migrate --data-dir data --target-version 3.4",
    "migrate --data-dir data --target-version 3.7",
    "migrate --data-dir data --target-version 3.6",
    "migrate --data-dir data --target-version 3.5",
    "migrate --data-dir data --target-version 3.8",
    "migrate --data-dir data --target-version 3.8 --force",
    "migrate --data-dir data --target-version 4.0",
    "completion",
    "completion tcsh",
]
"""Command lines for which both tools must produce the same output, exit code and error."""


@pytest.fixture(scope="module")
def etcd_files_dir(
    tmp_path_factory: pytest.TempPathFactory,
    module_members: MemberFactory,
    etcd37: EtcdBinaries,
) -> Path:
    """Create a directory that contains a backup and a data directory, both written by a real etcd
    3.7 server.

    Some keys were created, deleted and then created again. The history was compacted at revision 6.
    """
    directory = tmp_path_factory.mktemp("originals")
    member = module_members(etcd37.etcd)
    wait_for_storage_version(member.start())

    def run_etcdctl(*args: str) -> None:
        command = [str(etcd37.etcdctl), f"--endpoints={member.endpoint}", *args]
        subprocess.run(command, check=True, capture_output=True, timeout=30)

    for key in ("a", "b", "c"):
        run_etcdctl("put", key, "first")
    run_etcdctl("del", "a")
    run_etcdctl("put", "b", "second")
    run_etcdctl("put", "a", 'v"<&>\x01')
    run_etcdctl("del", "c")
    run_etcdctl("compaction", "--physical", "6")
    run_etcdctl("put", "d", "last")
    run_etcdctl("snapshot", "save", str(directory / "backup"))
    member.stop()
    copy_directory(member.data_dir, directory / "data")
    corrupt = bytearray((directory / "backup").read_bytes())
    corrupt[-5000] ^= 0xFF
    (directory / "damaged").write_bytes(corrupt)
    return directory


@pytest.fixture
def utl_runners(
    etcd_files_dir: Path,
    etcd37: EtcdBinaries,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
) -> tuple[EtcdutlRunner, KvorumutlRunner]:
    """Return runners for etcdutl and kvorumutl, each with its own copy of the files."""
    etcd_dir = copy_directory(etcd_files_dir, tmp_path / "etcd")
    kvorum_dir = copy_directory(etcd_files_dir, tmp_path / "kvorum")
    return EtcdutlRunner(etcd37.etcdutl, etcd_dir), KvorumutlRunner(kvorum_dir, capfd)


@pytest.mark.parametrize("line", [line for line in COMMAND_LINES if line not in KNOWN_DIFFERENCES])
def test_output_matches_etcdutl(
    utl_runners: tuple[EtcdutlRunner, KvorumutlRunner], line: str
) -> None:
    etcdutl, kvorumutl = utl_runners
    assert kvorumutl(*line.split(" ")) == etcdutl(*line.split(" "))


@pytest.mark.parametrize("line", KNOWN_DIFFERENCES)
def test_known_differences_agree_on_success_or_failure(
    utl_runners: tuple[EtcdutlRunner, KvorumutlRunner], line: str
) -> None:
    etcdutl, kvorumutl = utl_runners
    expected, actual = etcdutl(*line.split(" ")), kvorumutl(*line.split(" "))
    assert bool(actual.code) == bool(expected.code)
    assert actual.out.startswith(expected.out) or line.startswith("completion")


@pytest.mark.parametrize("output_format", OUTPUT_FORMATS)
@pytest.mark.parametrize("line", ["hashkv backup", "snapshot status backup"])
def test_output_formats_match_etcdutl(
    utl_runners: tuple[EtcdutlRunner, KvorumutlRunner], line: str, output_format: str
) -> None:
    etcdutl, kvorumutl = utl_runners
    args = [*line.split(" "), "-w", output_format]
    assert kvorumutl(*args) == etcdutl(*args)


@pytest.mark.parametrize(
    "command",
    ["", "completion", "defrag", "hashkv", "migrate", "snapshot restore", "snapshot status"],
)
def test_all_etcdutl_flags_are_supported(
    utl_runners: tuple[EtcdutlRunner, KvorumutlRunner], command: str
) -> None:
    etcdutl, kvorumutl = utl_runners
    args = [*command.split(), "--help"]
    expected, actual = parse_help_flags(etcdutl(*args).out), parse_help_flags(kvorumutl(*args).out)
    if command:  # kvorumutl lists global flags only in the top-level help
        actual |= parse_help_flags(kvorumutl("--help").out)
    assert expected
    assert {name: actual.get(name) for name in expected} == expected


THREE_MEMBER_CLUSTER = "n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380"


@pytest.mark.parametrize("kvorum_args", [[], ["--to-etcd"]], ids=["to Kvorum", "to etcd"])
@pytest.mark.parametrize(
    "args",
    [
        [],
        ["--initial-cluster", THREE_MEMBER_CLUSTER, "--name=n2", "--initial-cluster-token=x"],
        ["--bump-revision=1000", "--mark-compacted"],
    ],
    ids=["one member", "three members", "bumped"],
)
def test_restored_directory_matches_etcdutl(
    utl_runners: tuple[EtcdutlRunner, KvorumutlRunner], args: list[str], kvorum_args: list[str]
) -> None:
    etcdutl, kvorumutl = utl_runners
    if "--name=n2" in args:
        args = [*args, "--initial-advertise-peer-urls=http://10.0.0.2:2380"]
    restore = ["snapshot", "restore", "backup", "--data-dir=new", *args]
    assert etcdutl(*restore).code == kvorumutl(*restore, *kvorum_args).code == 0
    etcd_dir, kvorum_dir = (utl.directory / "new" / "member" for utl in utl_runners)
    assert _read_wal_contents(kvorum_dir) == _read_wal_contents(etcd_dir)
    assert sorted(path.name for path in (kvorum_dir / "snap").glob("*.snap")) == sorted(
        path.name for path in (etcd_dir / "snap").glob("*.snap")
    )
    # The hash that `snapshot status` prints covers all buckets, so it also checks the membership
    # data.
    status = ["snapshot", "status", "-w=json"]
    statuses = [
        kvorumutl(*status, str(member_dir / "snap" / name))
        for member_dir, name in _find_databases(utl_runners)
    ]
    assert _parse_status_without_size(statuses[0].out) == _parse_status_without_size(
        statuses[1].out
    )
    assert kvorumutl("hashkv", "new") == etcdutl("hashkv", "new/member/snap/db")


def _find_databases(utl_runners: tuple[EtcdutlRunner, KvorumutlRunner]) -> list[tuple[Path, str]]:
    databases = []
    for utl in utl_runners:
        member_dir = utl.directory / "new" / "member"
        name = "kvorum.mdb" if (member_dir / "snap" / "kvorum.mdb").exists() else "db"
        databases.append((member_dir, name))
    return databases


def _parse_status_without_size(status: str) -> dict[str, object]:
    import json

    fields = json.loads(status)
    assert fields.pop("totalSize")
    return fields


def _read_wal_contents(member_dir: Path) -> tuple[object, ...]:
    """Return the contents of the WAL, except for the vote, which is irrelevant after a restore."""
    wal = read_log(member_dir / "wal")
    return (
        wal.metadata,
        [(e.term, e.index, decode_conf_change(e.data)) for e in wal.entries],
        (wal.hard_state.term, wal.hard_state.commit),
        find_latest_snapshot(member_dir / "wal"),
    )
