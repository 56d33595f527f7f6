"""Failing backups and forked histories reach the operator, whose commands then work."""

from __future__ import annotations

import re
import shutil
from functools import partial
from pathlib import Path

import pytest

from harness.polling import wait_for
from harness.simulated_hosts import SimulatedHostFactory
from kvorum import InvalidRequest, embed
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.up.bad_year import back_up_now, run_ctl, wait_for_advice
from tests.e2e.up.writer_processes import CLUSTER_SECRET, TIMEOUT_SECONDS, allocate_addresses

NEW_SECRET = "another-secret-just-as-guessable"


def find_commands(text: str) -> list[str]:
    """Return the command for each line of history, in the order of the message."""
    return re.findall(r"`(kvorumctl backup choose .*?)`", text)


def test_application_learns_of_failing_backups(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    archive, member_dir = tmp_path / "archive", MemberDir(str(tmp_path / "node"))
    with embed.join(
        allocate_addresses(1),
        secret=CLUSTER_SECRET,
        data_dir=member_dir.path,
        members=1,
        backup_to=archive.as_uri(),
    ) as db:
        run_ctl(member_dir, "kvorumctl backup list")
        assert "backups" not in "".join(caplog.messages)
        archive.rename(tmp_path / "unmounted")
        archive.touch()
        db.put("key", "value")
        wait_for(lambda: archive.as_uri() in caplog.text, "the error", timeout=TIMEOUT_SECONDS)
        wait_for_advice(member_dir, "A backup operation is failing")


@pytest.mark.timeout(300)
def test_fork_of_join_is_reported_and_resolved(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (archive := tmp_path / "archive").mkdir()
    real, empty, url = MemberDir(str(tmp_path / "real")), tmp_path / "empty", archive.as_uri()
    join = partial(
        embed.join,
        allocate_addresses(1),
        secret=CLUSTER_SECRET,
        members=1,
        backup_to=url,
        restore_from=url,
    )
    for directory in (real.path, tmp_path / "copy"):
        with join(data_dir=directory):
            pass
    assert list(archive.glob("*/lineage/*"))
    with join(data_dir=real.path) as db:
        wait_for(lambda: "backup choose" in caplog.text, "the warning", timeout=TIMEOUT_SECONDS)
        wait_for_advice(real, "several lines of history")
        db.put("order", "paid")
        back_up_now(real)
    with pytest.raises(InvalidRequest, match="several lines of history") as raised:
        join(data_dir=empty)
    shutil.rmtree(empty)
    command, _ = find_commands(str(raised.value))
    command = command.replace("FILE", str(secret_file := tmp_path / "secret"))
    secret_file.write_text(NEW_SECRET)
    assert "another key or secret" in run_ctl(MemberDir(str(empty)), command, code=1)
    secret_file.write_text(f"{CLUSTER_SECRET}\n")
    run_ctl(MemberDir(str(empty)), command)
    with join(data_dir=real.path, secret=NEW_SECRET, fallback_secrets=[CLUSTER_SECRET]):
        back_up_now(real)
    with join(data_dir=empty, secret=NEW_SECRET) as db:
        assert db.get("order", default="").text == "paid"
        assert db.put("order", "") > 2 * 10**9


@pytest.mark.timeout(300)
def test_fork_of_rolled_back_directory_is_resolved(tmp_path: Path) -> None:
    (archive := tmp_path / "archive").mkdir()
    node, snapshot, url = tmp_path / "node", tmp_path / "snapshot", archive.as_uri()
    join = partial(
        embed.join,
        allocate_addresses(1),
        secret=CLUSTER_SECRET,
        data_dir=node,
        members=1,
        backup_to=url,
        restore_from=url,
    )
    with join() as db:
        db.put("order", "new")
    shutil.copytree(node, snapshot)
    with join() as db:
        highest = max(db.put("order", "mistake") for _ in range(50))
    shutil.rmtree(node)
    snapshot.rename(node)
    with join() as db:
        db.put("order", "paid")
        wait_for_advice(MemberDir(str(node)), "several lines of history")
    shutil.rmtree(node)
    with pytest.raises(InvalidRequest, match="several lines of history") as raised:
        join()
    command, _ = find_commands(str(raised.value))
    (secret_file := tmp_path / "secret").write_text(CLUSTER_SECRET)
    run_ctl(MemberDir(str(node)), command.replace("FILE", str(secret_file)))
    for _ in range(2):
        shutil.rmtree(node)
        with join() as db:
            assert db.get("order", default="").text == "paid"
            assert highest < db.revision() < 10**14
            highest = db.put("other", "")


@pytest.mark.timeout(300)
def test_fork_of_up_is_reported_and_resolved(
    machines: SimulatedHostFactory, tmp_path: Path
) -> None:
    url = (tmp_path / "archive").as_uri()
    flags = ["--backup-to", url, "--restore-from", url]
    real, copy, new, last = map(machines, ("real", "copy", "new", "last"))
    real.up("--backup-to", url)
    back_up_now(real.member_dir)
    real.stop()
    copy.up(*flags)
    copy.stop()
    real.spawn_kvorum_up()
    wait_for_advice(real.member_dir, "several lines of history")
    with real.make_client() as db:
        db.put("order", "paid")
    back_up_now(real.member_dir)
    [member_command] = re.findall("kvorumctl backup choose .*", real.run_ctl("backup", "list"))
    real.stop()

    keys = ",".join(re.findall(r"--signed-by (\w+)", new.expect_up_failure(*flags)))
    command, _ = find_commands(new.expect_up_failure(*flags, "--signed-by", keys))
    new.up(*flags, *run_ctl(new.member_dir, command).split()[-2:])
    key = re.findall(r"\b[0-9a-f]{64}\b", new.run_ctl("backup", "list"))[0]
    new.stop()
    last.up(*flags, "--signed-by", key)
    with last.make_client() as db:
        assert db.get("order", default="").text == "paid"
        assert db.put("order", "") > 3 * 10**9
    assert "Restores now ignore" in run_ctl(real.member_dir, member_command)
