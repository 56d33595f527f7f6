"""No restore brings back an entry that was invalidated after the backup."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from harness.django_caches import CacheFactory, get_client, make_url
from harness.forkserver import run_cli_tool
from harness.member_process import MemberFactory
from harness.polling import HANG_SECONDS
from harness.simulated_hosts import BASE_ENV
from kvorum import Client, embed
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum.integrations.django.cache import KvorumCache
from tests.e2e.local.stores import Machine
from tests.e2e.up.bad_year import run_ctl
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses

ENTRIES = {"small": 1, "large": bytes(2 << 20)}


def run(command: str) -> None:
    result = run_cli_tool(command.split(), BASE_ENV)
    assert result.code == 0, result.stderr


def check_starts_empty(cache: KvorumCache) -> None:
    assert cache.get_many(ENTRIES) == {}
    with pytest.raises(ValueError, match="not found"):
        cache.incr("small")
    assert cache.add("small", 2)
    assert cache.get_many(ENTRIES) == {"small": 2}
    assert not get_client(cache).count(prefix="parts/")


@pytest.mark.parametrize("flags", ["", "--bump-revision 1000 --mark-compacted"])
def test_snapshot_restore_with_the_same_cluster_id(
    members: MemberFactory, kvorum: Path, make_cache: CacheFactory, tmp_path: Path, flags: str
) -> None:
    """The cache's user may only access its own prefix, and its process keeps running."""
    member, snapshot = members(kvorum).start(), tmp_path / "backup.db"
    with Client(member.endpoint, timeout=HANG_SECONDS) as db:
        db.put("leased", "kept", ttl=3600)
        for name in "root", "web":
            db.auth.add_user(name, password="secret")
            db.auth.add_role(name)
            db.auth.grant_role(name, name)
        db.auth.grant_permission("web", "readwrite", prefix="django/cache/")
        db.auth.enable()
    cache = make_cache(f"kvorum://web:secret@{member.endpoint}/?timeout={HANG_SECONDS}")
    cache.set_many(ENTRIES, None)
    member.kill()
    member.start()
    assert cache.get_many(ENTRIES) == ENTRIES
    run(f"kvorumctl --endpoints {member.endpoint} --user root:secret snapshot save {snapshot}")
    for _ in range(2):
        cache.clear()
        member.kill()
        shutil.rmtree(member.data_dir)
        run(
            f"kvorumutl snapshot restore {snapshot} --data-dir {member.data_dir} --name m {flags}"
            f" --initial-cluster m={member.peer_url}"
            f" --initial-advertise-peer-urls {member.peer_url}"
        )
        member.start()
        check_starts_empty(cache)
    with Client(member.endpoint, user="root", password="secret", timeout=HANG_SECONDS) as db:
        assert db.get("leased").text == "kept"


def test_documented_restore_of_a_snapshot(
    members: MemberFactory, kvorum: Path, make_cache: CacheFactory, tmp_path: Path
) -> None:
    """etcdutl would need a new token each time, which no command for copying can have."""
    page = (Path(__file__).parents[3] / "docs/operations/backups.md").read_text()
    (tool,) = set(re.findall(r"^ +(\w+) snapshot restore", page, re.MULTILINE))
    assert tool == "kvorumutl"
    member, snapshot = members(kvorum).start(), tmp_path / "backup.db"
    cache = make_cache(make_url(member.endpoint))
    cache.set_many(ENTRIES, 14 * 86_400)
    get_client(cache).cluster.snapshot(snapshot)
    cache.delete_many(ENTRIES)
    member.kill()
    shutil.rmtree(member.data_dir)
    run(
        f"{tool} snapshot restore {snapshot} --data-dir {member.data_dir} --name m"
        f" --initial-cluster m={member.peer_url} --initial-advertise-peer-urls {member.peer_url}"
    )
    member.start()
    check_starts_empty(cache)


@pytest.mark.parametrize("source", ["snapshot", "archive"])
def test_restore_into_a_new_cluster(make_cache: CacheFactory, tmp_path: Path, source: str) -> None:
    old, new = MemberDir(str(tmp_path / "old")), tmp_path / "new"
    backups = {"snapshot": tmp_path / "backup.db", "archive": f"file://{tmp_path}/archive"}
    options = {"secret": CLUSTER_SECRET, "members": 1, "backup_to": backups["archive"]}
    with embed.join(allocate_addresses(1), data_dir=old.path, **options) as db:
        make_cache(db.with_options(timeout=HANG_SECONDS)).set_many(ENTRIES, None)
        run_ctl(old, f"kvorumctl snapshot save {backups['snapshot']}")
    run(f"kvorumutl restore-local {backups[source]} --data-dir {new}")
    with embed.local(new) as db:
        assert db.count(prefix="django/cache/entries/") == len(ENTRIES)
        check_starts_empty(make_cache(db.with_options(timeout=HANG_SECONDS)))


def test_documented_backup_of_a_stopped_store(machine: Machine, make_cache: CacheFactory) -> None:
    page = (Path(__file__).parents[3] / "docs/guide/running.md").read_text()
    (program,) = re.findall(r'python -c "(.*snapshot.*)"`', page)
    with embed.local(machine.data_dir) as db:
        make_cache(db.with_options(timeout=HANG_SECONDS)).set_many(ENTRIES, None)
    machine.run(program)
    new = machine.directory / "new"
    run(f"kvorumutl restore-local {machine.directory / 'backup.db'} --data-dir {new}")
    with embed.local(new) as db:
        assert db.count(prefix="django/cache/entries/") == len(ENTRIES)
        check_starts_empty(make_cache(db.with_options(timeout=HANG_SECONDS)))


def test_first_write_after_a_restore_is_kept(
    members: MemberFactory, kvorum: Path, make_cache: CacheFactory
) -> None:
    cache = make_cache(make_url(members(kvorum).start().endpoint))
    cache.set("old", 1)
    get_client(cache).delete("generation")
    cache.set_many(ENTRIES)
    assert cache.get_many(["old", *ENTRIES]) == ENTRIES
