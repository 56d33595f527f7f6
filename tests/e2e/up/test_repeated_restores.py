"""Follows ``backups.md`` through two losses in a row, a drill, a clone and a copy."""

from __future__ import annotations

import re
import shlex
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import format_initial_cluster, start_cluster, start_members
from harness.s3_server import ProxiedS3Bucket, get_s3_environment
from harness.simulated_hosts import SimulatedHostFactory
from kvorum import Client
from tests.e2e.up.bad_year import back_up_now
from tests.e2e.up.writer_processes import (
    WriterAppProcess,
    WriterFactory,
    allocate_addresses,
    kill_all,
    start_all,
)


def run(*words: object) -> subprocess.CompletedProcess[str]:
    command = [str(KVORUM_BINARY.with_name(str(words[0]))), *map(str, words[1:])]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def put(member: MemberProcess, key: str) -> int:
    with Client(member.endpoint) as db:
        return db.put(key, "")


def wait_for_listing(member: MemberProcess, pattern: str) -> None:
    command = "kvorumctl", "--endpoints", member.endpoint, "backup", "list"
    wait_for(lambda: re.search(pattern, run(*command).stdout), pattern, interval=0.5)


def wait_for_backup(member: MemberProcess, revision: int) -> None:
    wait_for_listing(member, rf"any moment .* revision {revision}\n")


def test_plain_cluster_survives_two_losses(members: MemberFactory, tmp_path: Path) -> None:
    url, key, written = (tmp_path / "archive").as_uri(), tmp_path / "signing.key", list[str]()
    subprocess.run(["openssl", "genpkey", "-algorithm", "ed25519", "-out", key], check=True)
    cluster = [members(KVORUM_BINARY, name=name) for name in ("n1", "n2", "n3")]
    first, *_ = start_cluster(cluster, f"--backup-to={url}", f"--backup-signing-key={key}")
    for losses in (1, 2):
        written.append(f"before loss {losses}")
        wait_for_backup(first, revision := put(first, written[-1]))
        for member in cluster:
            member.kill()
            shutil.rmtree(member.data_dir)
        flags = "--name=n1", f"--initial-advertise-peer-urls={first.peer_url}"
        flags += (f"--initial-cluster={format_initial_cluster(cluster)}",)
        commands = run("kvorumutl", "restore", url, *flags).stdout.splitlines()
        for member, command in zip(cluster, commands, strict=True):
            run(*shlex.split(command), f"--data-dir={member.data_dir}").check_returncode()
        start_members(cluster)
        for member in cluster:
            with Client(member.endpoint) as db:
                assert [entry.key for entry in db.range(prefix="")] == written
                assert revision < db.revision() < 10**14
    wait_for_backup(first, put(first, "after"))
    assert run("kvorumctl", "--endpoints", first.endpoint, "doctor").stdout.count("ackup") == 1
    earlier = run("kvorumutl", "export", url, "--at=2").stdout
    assert "loss 1" in earlier
    assert "loss 2" not in earlier

    drill = members(KVORUM_BINARY)
    run("kvorumutl", "restore", url, f"--data-dir={drill.data_dir}").check_returncode()
    put(drill.start(), "drill")
    drill.stop()
    assert len(list((tmp_path / "archive").iterdir())) == 3


def test_up_survives_two_losses(machines: SimulatedHostFactory, tmp_path: Path) -> None:
    url, keys = (tmp_path / "archive").as_uri(), list[str]()
    flags = ["--backup-to", url]
    for losses in range(3):
        first, second = machines(f"first{losses}"), machines(f"second{losses}")
        if losses == 2:
            # The key that was saved before the first loss must not return the first cluster.
            error = first.expect_up_failure(*flags, "--signed-by", keys[0])
            assert f"pass --signed-by {keys[1]}" in error
            flags += re.findall(r"--signed-by \w+", first.expect_up_failure(*flags))[0].split()
        second.up("--join", first.up(*flags))
        with first.make_client() as db:
            assert db.count(prefix="loss/") == losses
            db.put(f"loss/{losses}", "")
        back_up_now(first.member_dir)
        [key] = set(re.findall(r"\b[0-9a-f]{64}\b", first.run_ctl("backup", "list")))
        keys.append(key)
        assert "history" not in first.run_doctor()
        for host in (first, second):
            host.stop(signal.SIGKILL)
        flags = ["--restore-from", url, "--backup-to", url]


def create_instances(writer_factory: WriterFactory, **settings: str) -> list[WriterAppProcess]:
    addresses = allocate_addresses(3)
    writers = [writer_factory(instances=addresses, address=one, **settings) for one in addresses]
    for writer in writers:
        writer.env = writer.env | get_s3_environment()
    return writers


def test_join_survives_two_losses(
    writer_factory: WriterFactory, archive_settings: dict[str, str]
) -> None:
    start_all(writers := create_instances(writer_factory, **archive_settings))
    for _ in range(2):
        written = writers[0].fetch_keys()
        back_up_now(writers[0].member_dir)
        kill_all(writers)
        for writer in writers:
            writer.delete_data()
        start_all(writers)
        assert written <= writers[0].fetch_keys()
    assert not any("need attention" in writer.output for writer in writers)


def test_busy_cluster_is_cloned_at_the_first_try(
    writer_factory: WriterFactory, s3_bucket: ProxiedS3Bucket
) -> None:
    start_all(original := create_instances(writer_factory, backup_to=s3_bucket.url))
    written = original[0].fetch_keys()
    back_up_now(original[0].member_dir)
    s3_bucket.proxy.delay = 1.5  # each listing then takes longer than the original's next backup
    start_all(clone := create_instances(writer_factory, restore_from=s3_bucket.url))
    assert written <= clone[0].fetch_keys()
    assert not any("sees different backups" in writer.output for writer in clone)


@pytest.mark.parametrize("original_writes", [0, 2])
def test_copy_of_a_quiet_machine_never_wins(
    members: MemberFactory, tmp_path: Path, original_writes: int
) -> None:
    url = (tmp_path / "archive").as_uri()
    original = members(KVORUM_BINARY, flags=[f"--backup-to={url}"]).start()
    wait_for_backup(original, put(original, "shared"))
    original.stop()
    copy = members(KVORUM_BINARY, flags=original.flags)
    shutil.copytree(original.data_dir, copy.data_dir)
    start_members([original, copy])
    wait_for_listing(original, "is backing up")
    for member, name, count in (copy, "copy", 3), (original, "original", original_writes):
        for number in range(count):
            put(member, f"{name} {number}")
    copy.stop()
    # This only spares the test the minute until the original's next check.
    run("kvorumctl", "--endpoints", original.endpoint, "backup", "now")
    wait_for_listing(original, "was rolled back or copied")
    original.stop()
    lines = re.findall(r"backup choose (\S+)", run("kvorumutl", "export", url).stderr)
    exports = [run("kvorumutl", "export", url, f"--cluster-id={line}").stdout for line in lines]
    counts = {(export.count("copy"), export.count("original")) for export in exports}
    assert counts == {(3, 0), (0, original_writes)}
