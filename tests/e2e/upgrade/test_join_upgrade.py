"""``embed.join`` continues with the directories and archives of an earlier release.

`make upgrade` runs these tests. To run them without building wheels, pass the ``src`` directory of
the earlier release with ``--upgrade-sources``.
"""

from __future__ import annotations

import time

from harness.simulated_hosts import BASE_ENV
from tests.e2e.join.moves import assign_addresses, create_on_loopback, wait_for_members
from tests.e2e.up import conftest as up_fixtures
from tests.e2e.up.bad_year import back_up_now
from tests.e2e.up.writer_processes import (
    WriterAppProcess,
    WriterFactory,
    allocate_addresses,
    count_violations,
    kill_all,
    longest_write_gap,
    start_all,
)

archive_settings = up_fixtures.archive_settings
writer_factory = up_fixtures.writer_factory


def start_release(writers: list[WriterAppProcess], env: dict[str, str]) -> None:
    for writer in writers:
        writer.env = env
    start_all(writers)


def test_rolling_deployment_and_then_all_move(
    writer_factory: WriterFactory, old_env: dict[str, str], archive_settings: dict[str, str]
) -> None:
    """The first instance is also rolled back once, so the old release reads the new one's files."""
    writers = create_on_loopback(writer_factory, **archive_settings)
    start_release(writers, old_env)
    ids, started_at = wait_for_members(writers), time.monotonic()
    for index, env in (0, BASE_ENV), (1, BASE_ENV), (0, old_env), (2, BASE_ENV), (0, BASE_ENV):
        writers[index].stop()
        writers[index - 1].wait_for_write()
        start_release([writers[index]], env)
    print(f"longest time without a write: {longest_write_gap(writers, started_at):.1f} s")
    kill_all(writers)
    assign_addresses(writers, allocate_addresses(3))
    start_all(writers)
    wait_for_members(writers, ids)
    assert not any(count_violations(writers).values())
    assert not any("Traceback" in writer.output + writer.log for writer in writers)


def test_rolling_deployment_with_empty_disks(
    writer_factory: WriterFactory, old_env: dict[str, str]
) -> None:
    writers = create_on_loopback(writer_factory)
    start_release(writers, old_env)
    for writer in writers:
        writer.stop()
        writer.delete_data()
        start_release([writer], BASE_ENV)
    wait_for_members(writers)
    assert not any(count_violations(writers).values())


def test_all_move_and_upgrade_at_once(
    writer_factory: WriterFactory, old_env: dict[str, str]
) -> None:
    writers = create_on_loopback(writer_factory)
    start_release(writers, old_env)
    ids = wait_for_members(writers)
    kill_all(writers)
    assign_addresses(writers, allocate_addresses(3))
    start_release(writers, BASE_ENV)
    wait_for_members(writers, ids)
    assert not any(count_violations(writers).values())


def test_archive_of_earlier_release_is_restored(
    writer_factory: WriterFactory, old_env: dict[str, str], archive_settings: dict[str, str]
) -> None:
    """The earlier release restores it first, so the archive has a cluster and its successor."""
    writers = create_on_loopback(writer_factory, **archive_settings)
    start_release(writers, old_env)
    for env in old_env, BASE_ENV:
        written = writers[0].fetch_keys()
        back_up_now(writers[0].member_dir)
        kill_all(writers)
        for writer in writers:
            writer.delete_data()
        start_release(writers, env)
        assert written <= writers[0].fetch_keys()
