"""``kvorum up --backup-to``."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvorum.commands.cli import service
from kvorum.commands.up import backups
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import Home, read, read_variables, write
from tests.harness.machines import ENVIRONMENT, SECONDS, Machines
from tests.harness.ports import free_port
from tests.harness.wait import wait_for


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.setattr(os, "environ", dict(ENVIRONMENT))
    made = Home(str(tmp_path / "home"))
    write(made.config, "# mine\nname: n1\n")
    return made


def test_a_machine_that_joins_takes_backups_too(machines: Machines, tmp_path: Path) -> None:
    first, second = machines("n1"), machines("n2")
    url = f"file://{tmp_path}/archive"
    token = first.up("--backup-to", url)
    write(first.home.backup_variables, "AWS_SECRET_ACCESS_KEY=secret\n")
    write(first.home.config, f"{read(first.home.config)}backup-keep: 9d\n")
    second.up("--join", token)
    assert f"Backups go to {url}." in second.said
    assert backups.saved(second.home) == (
        {"backup-to": url, "backup-keep": "9d"},
        {"AWS_SECRET_ACCESS_KEY": "secret"},
    )
    assert not os.path.exists(second.home.join_backups)
    wait_for(lambda: "any moment from" in second.ctl("backup", "list"), "a backup", timeout=SECONDS)
    assert "n2 signs backups" in first.ctl("backup", "list")


def test_the_saved_credentials_reach_the_archive_but_no_error(machines: Machines) -> None:
    """The member is started without any variables, and nothing listens at the store's address."""
    machine = machines("n1")
    machine.up()
    machine.stop()
    write(
        machine.home.backup_variables,
        f"AWS_ENDPOINT_URL=http://127.0.0.1:{free_port()}\nAWS_ALLOW_HTTP=true\n"
        "AWS_ACCESS_KEY_ID=the-key-id\nAWS_SECRET_ACCESS_KEY=very/secret\n",
    )
    write(machine.home.config, f"{read(machine.home.config)}backup-to: s3://bucket/prod\n")
    assert "Cannot set up backups: s3://other cannot be" in machine.fails("--backup-to=s3://other")
    machine.begin("--backup-to=s3://bucket/prod")  # an archive that is down prevents no restart
    machine.line_with("is ready")
    machine.stop()
    machine.begin()
    machine.line_with("is ready")
    error = machine.ctl("backup", "list", code=1)
    assert "s3://bucket/prod cannot be listed: Connection refused" in error
    assert "secret" not in error


@pytest.mark.parametrize("url", ["s3://id:very/secret@bucket", "s3://id:secret@bucket"])
def test_credentials_in_a_url_are_refused_and_not_shown(home: Home, url: str) -> None:
    with pytest.raises(Trouble, match=r"s3://<hidden>@bucket: .* must not contain"):
        backups.choose(home, url)


def test_only_lasting_credentials_of_the_store_are_saved(home: Home) -> None:
    write(home.config, "backup-to: s3://bucket\n")
    os.environ.update(AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="b", AZURE_CLIENT_ID="c")
    backups.apply(home, backups.choose(home, "s3://bucket"), print)
    assert list(read_variables(home.backup_variables)) == [
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
    ]
    assert os.stat(home.backup_variables).st_mode & 0o777 == 0o600
    os.environ.update(AWS_SESSION_TOKEN="d", AWS_REGION="e")
    os.environ.update(AWS_ACCESS_KEY_ID="temporary")
    assert backups.choose(home, "s3://bucket").variables == {
        "AWS_ACCESS_KEY_ID": "a",
        "AWS_SECRET_ACCESS_KEY": "b",
        "AWS_REGION": "e",
    }


def test_the_files_of_a_service_cannot_mislead_root(home: Home, tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("untouched")
    os.symlink(victim, f"{home.config}.part")
    write(home.config, "backup-to: s3://bucket\n")
    assert victim.read_text() == "untouched"
    write(home.backup_variables, "LD_PRELOAD=evil.so\nAWS_REGION=e\n")
    backups.choose(home, "s3://bucket")
    assert "LD_PRELOAD" not in os.environ


def test_other_settings_and_comments_stay(home: Home, tmp_path: Path) -> None:
    for name in "ab":
        backups.apply(home, backups.choose(home, f"file://{tmp_path}/{name}"), print)
        assert read(home.config) == f"# mine\nname: n1\nbackup-to: file://{tmp_path}/{name}\n"
    write(home.config, f"{read(home.config)}backup-keep: 9d\n")
    backups.apply(home, backups.choose(home, backups.OFF), print)
    assert read(home.config) == "# mine\nname: n1\n"


def test_the_service_may_write_to_the_archive(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    units = []
    monkeypatch.setattr(service, "_install", lambda unit, _: units.append(unit) or 0)
    monkeypatch.setattr(service, "closed_to", lambda *_: None)
    os.mkdir(home.data)
    os.environ["KVORUM_DIR"] = home.folder
    for flags in (["--backup-to", f"file://{tmp_path}/archive"], []):
        assert service.main(["install", *flags]) == 0
        assert f"ReadWritePaths={home.folder} -{tmp_path}/archive\n" in units[-1]
        assert " up\n" in units[-1]
