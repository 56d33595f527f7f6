"""kvorumutl beside etcdutl 3.7, with the same arguments on the same files."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from kvorum.member.raft.codec import decode_conf_change
from kvorum.member.wal.reading import latest_snapshot, read_log
from tests.harness.binaries import Binaries
from tests.harness.cluster import wait_storage_version
from tests.harness.member import MemberFactory
from tests.integration.commands.tools.utl_kit import Etcdutl, Kvorumutl, copied, flags_in

FORMATS = ["simple", "fields", "json", "table", "protobuf", "nonsense"]

DIFFERENT = {
    "snapshot status damaged": "we say where; etcdutl's words are those of its library",
    "hashkv damaged": "etcdutl's library ends it with a stack and code 2",
    "snapshot restore damaged --data-dir new": "the hash in hex, and what to do",
    "version": "our own version follows",
    "completion bash": "our script is another",
    "migrate": "target-version is not needed with --to-etcd, and so is asked for later",
    "migrate --data-dir data --target-version a.b": "the words of Go's library",
}
"""What may differ, by the line, and why."""

LINES = [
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
"""Each has the same output, exit code and error."""


@pytest.fixture(scope="module")
def originals(
    tmp_path_factory: pytest.TempPathFactory,
    module_members: MemberFactory,
    new_reference: Binaries,
) -> Path:
    """A backup of a real etcd 3.7, and its data directory. The history: keys put, deleted and put
    again, leases, and a compaction at revision 6."""
    folder = tmp_path_factory.mktemp("originals")
    member = module_members(new_reference.etcd)
    wait_storage_version(member.start())

    def ctl(*args: str) -> None:
        command = [str(new_reference.etcdctl), f"--endpoints={member.endpoint}", *args]
        subprocess.run(command, check=True, capture_output=True, timeout=30)

    for key in ("a", "b", "c"):
        ctl("put", key, "first")
    ctl("del", "a")
    ctl("put", "b", "second")
    ctl("put", "a", 'v"<&>\x01')
    ctl("del", "c")
    ctl("compaction", "--physical", "6")
    ctl("put", "d", "last")
    ctl("snapshot", "save", str(folder / "backup"))
    member.stop()
    copied(member.data_dir, folder / "data")
    damaged = bytearray((folder / "backup").read_bytes())
    damaged[-5000] ^= 0xFF
    (folder / "damaged").write_bytes(damaged)
    return folder


@pytest.fixture
def pair(
    originals: Path,
    new_reference: Binaries,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
) -> tuple[Etcdutl, Kvorumutl]:
    """Each on its own copies."""
    theirs = copied(originals, tmp_path / "theirs")
    ours = copied(originals, tmp_path / "ours")
    return Etcdutl(new_reference.etcdutl, theirs), Kvorumutl(ours, capfd)


@pytest.mark.parametrize("line", [line for line in LINES if line not in DIFFERENT])
def test_the_same_is_printed(pair: tuple[Etcdutl, Kvorumutl], line: str) -> None:
    etcdutl, kvorumutl = pair
    assert kvorumutl(*line.split(" ")) == etcdutl(*line.split(" "))


@pytest.mark.parametrize("line", DIFFERENT)
def test_what_differs_has_the_same_exit_code(pair: tuple[Etcdutl, Kvorumutl], line: str) -> None:
    etcdutl, kvorumutl = pair
    theirs, ours = etcdutl(*line.split(" ")), kvorumutl(*line.split(" "))
    assert bool(ours.code) == bool(theirs.code)
    assert ours.out.startswith(theirs.out) or line.startswith("completion")


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize("line", ["hashkv backup", "snapshot status backup"])
def test_every_format(pair: tuple[Etcdutl, Kvorumutl], line: str, form: str) -> None:
    etcdutl, kvorumutl = pair
    args = [*line.split(" "), "-w", form]
    assert kvorumutl(*args) == etcdutl(*args)


@pytest.mark.parametrize(
    "command",
    ["", "completion", "defrag", "hashkv", "migrate", "snapshot restore", "snapshot status"],
)
def test_every_flag_is_there(pair: tuple[Etcdutl, Kvorumutl], command: str) -> None:
    etcdutl, kvorumutl = pair
    args = [*command.split(), "--help"]
    theirs, ours = flags_in(etcdutl(*args).out), flags_in(kvorumutl(*args).out)
    if command:  # we list the flags of all commands once
        ours |= flags_in(kvorumutl("--help").out)
    assert theirs
    assert {name: ours.get(name) for name in theirs} == theirs


MANY = "n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380"


@pytest.mark.parametrize("own", [[], ["--to-etcd"]], ids=["to Kvorum", "to etcd"])
@pytest.mark.parametrize(
    "args",
    [
        [],
        ["--initial-cluster", MANY, "--name=n2", "--initial-cluster-token=x"],
        ["--bump-revision=1000", "--mark-compacted"],
    ],
    ids=["alone", "three", "bumped"],
)
def test_restored_directories_are_the_same(
    pair: tuple[Etcdutl, Kvorumutl], args: list[str], own: list[str]
) -> None:
    etcdutl, kvorumutl = pair
    if "--name=n2" in args:
        args = [*args, "--initial-advertise-peer-urls=http://10.0.0.2:2380"]
    restore = ["snapshot", "restore", "backup", "--data-dir=new", *args]
    assert etcdutl(*restore).code == kvorumutl(*restore, *own).code == 0
    theirs, ours = (utl.folder / "new" / "member" for utl in pair)
    assert _logged(ours) == _logged(theirs)
    assert sorted(path.name for path in (ours / "snap").glob("*.snap")) == sorted(
        path.name for path in (theirs / "snap").glob("*.snap")
    )
    # Status covers all buckets, the members among them.
    status = ["snapshot", "status", "-w=json"]
    hashed = [kvorumutl(*status, str(member / "snap" / name)) for member, name in _databases(pair)]
    assert _without_size(hashed[0].out) == _without_size(hashed[1].out)
    assert kvorumutl("hashkv", "new") == etcdutl("hashkv", "new/member/snap/db")


def _databases(pair: tuple[Etcdutl, Kvorumutl]) -> list[tuple[Path, str]]:
    found = []
    for utl in pair:
        member = utl.folder / "new" / "member"
        name = "kvorum.mdb" if (member / "snap" / "kvorum.mdb").exists() else "db"
        found.append((member, name))
    return found


def _without_size(status: str) -> dict[str, object]:
    import json

    fields = json.loads(status)
    assert fields.pop("totalSize")
    return fields


def _logged(member: Path) -> tuple[object, ...]:
    """What is in the log, but for the vote in it, which nobody needs."""
    read = read_log(member / "wal")
    return (
        read.metadata,
        [(e.term, e.index, decode_conf_change(e.data)) for e in read.entries],
        (read.hard_state.term, read.hard_state.commit),
        latest_snapshot(member / "wal"),
    )
