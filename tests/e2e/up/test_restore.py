"""Restores by ``embed.join`` and by ``kvorum up``."""

from __future__ import annotations

import random
import re
import shutil
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from harness.polling import wait_for
from harness.random_seeds import get_session_seed
from harness.simulated_hosts import SimulatedHostFactory
from kvorum import InvalidRequest, Unavailable, embed
from kvorum._hosting.provisioning.member_dir import MemberDir
from tests.e2e.up.bad_year import back_up_now, run_ctl
from tests.e2e.up.writer_processes import (
    CLUSTER_SECRET,
    TIMEOUT_SECONDS,
    WriterFactory,
    allocate_addresses,
    kill_all,
    read_ack_times,
    start_all,
)

OTHER_SECRET = "another-secret-just-as-guessable"


def test_only_readable_and_authentic_archive_is_restored(tmp_path: Path) -> None:
    url, directory = f"file://{tmp_path}/archive", tmp_path / "node"
    defaults = {"secret": CLUSTER_SECRET, "members": 1, "backup_to": url, "restore_from": url}

    def join_empty(**changes: Any) -> Any:
        shutil.rmtree(directory, ignore_errors=True)
        return embed.join(allocate_addresses(1), data_dir=directory, **defaults | changes)

    with pytest.raises(InvalidRequest, match="cannot restore the backups"):
        join_empty()
    (tmp_path / "archive").mkdir()
    with join_empty() as db:  # stops before its first regular backup
        db.put("key", "after the creation")
    with join_empty() as db:
        assert db.get("key", default="").text == "after the creation"
        revision = db.put("key", "value")
        assert revision > 10**9
        back_up_now(MemberDir(str(directory)))
        old_access = MemberDir(str(directory)).load_access()
    with pytest.raises(InvalidRequest, match="pass it in fallback_secrets"):
        join_empty(secret=OTHER_SECRET)
    with pytest.raises(Unavailable, match="create=False"):
        join_empty(create=False, timeout=5)
    with join_empty(secret=OTHER_SECRET, fallback_secrets=[CLUSTER_SECRET]) as db:
        assert db.get("key", default="").text == "value"
        later = db.put("key", "after the restore")
        assert revision + 1000 < later < 10**14
    # The restored cluster's first backup has the new key, so the old secret is no longer needed.
    with join_empty(secret=OTHER_SECRET) as db:
        assert db.get("key", default="").text == "after the restore"
        assert db.put("key", "") > later
        assert old_access is not None
        command = f"kvorumctl --user kvorum:{old_access.password} get key"
        assert "authentication failed" in run_ctl(MemberDir(str(directory)), command, code=None)
    with pytest.raises(InvalidRequest, match=r"have an unknown key.*pass it in fallback_secrets"):
        join_empty()


def test_restore_survives_kills_and_old_member(
    writer_factory: WriterFactory, tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    """The old member is missing from the new list, so it cannot prevent the restore."""
    old_address, *addresses = allocate_addresses(4)
    archive = dict.fromkeys(("backup_to", "restore_from"), f"file://{tmp_path}/archive")
    (tmp_path / "archive").mkdir()
    lists = [old_address, *addresses[:2]]
    old = [writer_factory(instances=lists, address=address, **archive) for address in lists]
    start_all(old)
    written = set(read_ack_times(old))
    back_up_now(old[0].member_dir)
    kill_all(old[1:])

    new = [writer_factory(instances=addresses, address=one, **archive) for one in addresses]
    rng = random.Random(get_session_seed())
    for writer in new:
        writer.start()
    wait_for(
        lambda: any(Path(writer.member_dir.path, "instance.json").exists() for writer in new),
        "the start",
        timeout=TIMEOUT_SECONDS,
    )
    for _ in range(20 if pytestconfig.getoption("long") else 4):
        time.sleep(rng.uniform(0.5, 3))
        kill_all(victims := rng.sample(new, rng.randint(1, 3)))
        for writer in victims:
            writer.start()
    for writer in new:
        assert written <= writer.fetch_keys()
    # If an instance is killed right after its restore, it logs nothing.
    assert len(set(re.findall("restored the state of .*", "\n".join(w.output for w in new)))) == 1
    old[0].wait_for_text("belongs to a different cluster, which is serving")
    assert old[0].member_dir.has_member
    assert "member has been permanently removed" in old[0].log


def test_killed_restore_of_up_can_be_repeated(
    machines: SimulatedHostFactory, tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    url, old = f"file://{tmp_path}/archive", machines("old")
    old.up("--backup-to", url)
    with old.make_client() as db:
        revision = db.put("key", "value")
    back_up_now(old.member_dir)
    flags, rng = ["--restore-from", url], random.Random(get_session_seed())
    started_at = time.monotonic()
    machines("timed").up(*flags)
    duration = time.monotonic() - started_at
    for number in range(20 if pytestconfig.getoption("long") else 3):
        new, archive = machines("new"), ["--backup-to", f"{url}{number}"]
        new.spawn_kvorum_up(*flags, *archive)
        time.sleep(rng.uniform(0, duration))
        new.stop(signal.SIGKILL)
        new.spawn_kvorum_up(*flags, *archive)
        new.wait_for_line("is ready")
        assert list(Path(f"{tmp_path}/archive{number}").glob("*/*/full/*.zst"))
        with new.make_client() as db:
            assert db.get("key", default="").text == "value"
            assert db.put("key", "") > revision + 10**9
        new.stop(signal.SIGKILL)
