"""Tests for ``kvorum up --backup-to``."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from harness.free_ports import free_port
from harness.polling import wait_for
from harness.simulated_hosts import BASE_ENV, TIMEOUT_SECONDS, SimulatedHostFactory
from kvorum._cli.server import systemd_install
from kvorum._common.private_files import read_text_or_empty, write_private_file
from kvorum._hosting.provisioning import backup_setup
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir


@pytest.fixture
def member_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MemberDir:
    monkeypatch.setattr(os, "environ", dict(BASE_ENV))
    directory = MemberDir(str(tmp_path / "member-dir"))
    write_private_file(directory.config_file, "# mine\nname: n1\n")
    return directory


def test_joining_machine_inherits_backup_settings(
    machines: SimulatedHostFactory, tmp_path: Path
) -> None:
    first, second = machines("n1"), machines("n2")
    url = f"file://{tmp_path}/archive"
    token = first.up("--backup-to", url)
    write_private_file(
        first.member_dir.backup_env_file, "AWS_SECRET_ACCESS_KEY=secret\nAWS_OF_OTHERS=x\n"
    )
    write_private_file(
        first.member_dir.config_file,
        f"{read_text_or_empty(first.member_dir.config_file)}Backup-Keep: 9d\n---\nignored\n",
    )
    second.up("--join", token)
    assert f"Backups go to {url}." in second.output
    assert backup_setup.load_backup_config(second.member_dir) == (
        {"backup-to": url, "backup-keep": "9d"},
        {"AWS_SECRET_ACCESS_KEY": "secret"},
    )
    assert not os.path.exists(second.member_dir.staged_backup_file)
    assert "OTHERS" not in read_text_or_empty(second.member_dir.backup_env_file)
    assert all(Path(one.member_dir.path, ".gitignore").exists() for one in (first, second))
    wait_for(
        lambda: "any moment from" in second.run_ctl("backup", "list"),
        "a backup",
        timeout=TIMEOUT_SECONDS,
    )
    assert "n2 signs backups" in first.run_ctl("backup", "list")


def test_saved_credentials_are_used_but_not_shown_in_errors(machines: SimulatedHostFactory) -> None:
    """The credentials are only in a saved file, not in the member's environment. The test provokes
    errors by using an unreachable object store."""
    machine = machines("n1")
    machine.up()
    machine.stop()
    write_private_file(
        machine.member_dir.backup_env_file,
        f"AWS_ENDPOINT_URL=http://127.0.0.1:{free_port()}\nAWS_ALLOW_HTTP=true\n"
        "AWS_ACCESS_KEY_ID=the-key-id\nAWS_SECRET_ACCESS_KEY=very/secret\n",
    )
    write_private_file(
        machine.member_dir.config_file,
        f"{read_text_or_empty(machine.member_dir.config_file)}backup-to: s3://bucket/prod\n",
    )
    assert "Cannot set up backups: s3://other cannot be" in machine.expect_up_failure(
        "--backup-to=s3://other"
    )
    # The member must restart even though the object store is unreachable.
    machine.spawn_kvorum_up("--backup-to=s3://bucket/prod")
    machine.wait_for_line("is ready")
    machine.stop()
    machine.spawn_kvorum_up()
    machine.wait_for_line("is ready")
    error = machine.run_ctl("backup", "list", code=1)
    assert "s3://bucket/prod cannot be listed: Connection refused" in error
    assert "secret" not in error


@pytest.mark.parametrize("url", ["s3://id:very/secret@bucket", "s3://id:secret@bucket"])
def test_credentials_in_url_are_rejected_and_redacted(member_dir: MemberDir, url: str) -> None:
    with pytest.raises(SetupError, match=r"s3://<hidden>@bucket: .* must not contain"):
        backup_setup.resolve_backup_config(member_dir, url)


@pytest.mark.parametrize("text", ['{"name": "n1"}', "name: n1\n---\n"])
def test_setting_is_not_added_where_the_member_would_miss_it(
    member_dir: MemberDir, tmp_path: Path, text: str
) -> None:
    write_private_file(member_dir.config_file, text)
    config = backup_setup.resolve_backup_config(member_dir, f"file://{tmp_path}/archive")
    with pytest.raises(SetupError, match="not a single YAML document"):
        backup_setup.save_backup_config(member_dir, config, print)
    assert read_text_or_empty(member_dir.config_file) == text


def test_service_owned_files_cannot_escalate_to_root(member_dir: MemberDir, tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("untouched")
    os.symlink(victim, f"{member_dir.config_file}.part")
    write_private_file(member_dir.config_file, "backup-to: s3://bucket\n")
    assert victim.read_text() == "untouched"
    write_private_file(member_dir.backup_env_file, "LD_PRELOAD=evil.so\nAWS_REGION=e\n")
    backup_setup.resolve_backup_config(member_dir, "s3://bucket")
    assert "LD_PRELOAD" not in os.environ


def test_other_settings_and_comments_are_preserved(member_dir: MemberDir, tmp_path: Path) -> None:
    for name in "ab":
        backup_setup.save_backup_config(
            member_dir,
            backup_setup.resolve_backup_config(member_dir, f"file://{tmp_path}/{name}"),
            print,
        )
        assert (
            read_text_or_empty(member_dir.config_file)
            == f"# mine\nname: n1\nbackup-to: file://{tmp_path}/{name}\n"
        )
    write_private_file(
        member_dir.config_file, f"{read_text_or_empty(member_dir.config_file)}backup-keep: 9d\n"
    )
    backup_setup.save_backup_config(
        member_dir, backup_setup.resolve_backup_config(member_dir, backup_setup.BACKUPS_OFF), print
    )
    assert read_text_or_empty(member_dir.config_file) == "# mine\nname: n1\n"


def test_systemd_unit_allows_writes_to_archive(
    member_dir: MemberDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    units = []
    monkeypatch.setattr(systemd_install, "_install_unit", lambda unit, _: units.append(unit) or 0)
    monkeypatch.setattr(systemd_install, "find_unreadable_path", lambda *_: None)
    os.mkdir(member_dir.data_dir)
    os.environ["KVORUM_DIR"] = member_dir.path
    for flags in (["--backup-to", f"file://{tmp_path}/archive"], []):
        assert systemd_install.main(["install", *flags]) == 0
        assert f"ReadWritePaths={member_dir.path} -{tmp_path}/archive\n" in units[-1]
        assert " up\n" in units[-1]
