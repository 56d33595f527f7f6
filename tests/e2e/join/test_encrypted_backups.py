"""``embed.join`` encrypts its backups with a key from the secret, and restores them by itself."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from kvorum import InvalidRequest, embed
from tests.e2e.up.test_repeated_restores import run
from tests.e2e.up.writer_processes import CLUSTER_SECRET, allocate_addresses

NEW_SECRET = "Zq8-vR2mXk5_tY7nLw3pHs9dJc4b"


class Application:
    """An application with one instance. Each run adds a key."""

    def __init__(self, directory: Path) -> None:
        self.archive, self.data_dir = directory / "archive", directory / "node"
        self.archive.mkdir()
        self.url, self._addresses, self._runs = self.archive.as_uri(), allocate_addresses(1), 0

    def join(self, secret: str, **options: Any) -> Any:
        options |= {"data_dir": self.data_dir, "backup_to": self.url, "restore_from": self.url}
        return embed.join(self._addresses, secret=secret, members=1, **options)

    def run(self, secret: str = CLUSTER_SECRET, **options: Any) -> set[str]:
        """Return the extensions of the new backups."""
        before = self._list_backups()
        with self.join(secret, **options) as db:
            for number in range(self._runs):
                assert db.get(f"key{number}").text == "private"
            db.put(f"key{self._runs}", "private")
        self._runs += 1
        return {path.suffix for path in self._list_backups() - before}

    def _list_backups(self) -> set[Path]:
        return set(self.archive.glob("*/*/*/*.zst*"))


def test_archive_remembers_encryption_after_a_restore(tmp_path: Path) -> None:
    app = Application(tmp_path)
    assert app.run(encrypt_backups=True) == {".age"}
    shutil.rmtree(app.data_dir)
    assert app.run() == {".age"}


@pytest.mark.slow
def test_new_secret_gives_a_new_key_and_only_false_ends_encryption(tmp_path: Path) -> None:
    app, secret_file = Application(tmp_path), tmp_path / "secret"
    assert app.run() == {".zst"}
    shutil.rmtree(app.data_dir)
    assert app.run(encrypt_backups=True) == {".age"}
    assert app.run(NEW_SECRET, fallback_secrets=[CLUSTER_SECRET]) == {".age"}

    assert "--secret-file" in run("kvorumutl", "export", app.url, "--unsigned").stderr
    secret_file.write_text(NEW_SECRET)
    assert "key2" in run("kvorumutl", "export", app.url, f"--secret-file={secret_file}").stdout
    shutil.rmtree(app.data_dir)
    with pytest.raises(InvalidRequest, match="fallback_secrets"):
        app.join(CLUSTER_SECRET)
    shutil.rmtree(app.data_dir)
    assert app.run(NEW_SECRET) == {".age"}

    assert app.run(NEW_SECRET, encrypt_backups=False) == {".zst"}
    assert app.run(NEW_SECRET[::-1], fallback_secrets=[NEW_SECRET]) == {".zst"}


@pytest.mark.slow
def test_members_test_their_encrypted_backups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = Application(tmp_path)
    monkeypatch.setenv("KVORUM_DIR", str(app.data_dir))
    with app.join(CLUSTER_SECRET, encrypt_backups=True) as db:
        db.put("key", "private")
        result = run("kvorumctl", "backup", "test")
    assert "can be restored" in result.stdout, result.stderr


@pytest.mark.slow
def test_store_from_encrypted_backups_encrypts_into_a_new_archive(tmp_path: Path) -> None:
    app, secret_file = Application(tmp_path), tmp_path / "secret"
    app.run(encrypt_backups=True)
    shutil.rmtree(app.data_dir)
    secret_file.write_text(CLUSTER_SECRET)
    flags = f"--data-dir={app.data_dir}", f"--secret-file={secret_file}"
    assert not run("kvorumutl", "restore-local", app.url, *flags).returncode
    shutil.rmtree(app.archive)
    app.archive.mkdir()
    assert app.run(NEW_SECRET) == {".age"}


@pytest.mark.parametrize(("value", "error"), [(True, ValueError), ("", TypeError), (0, TypeError)])
def test_invalid_choice_is_refused(tmp_path: Path, value: Any, error: type[Exception]) -> None:
    with pytest.raises(error, match="encrypt_backups"):
        embed.join("127.0.0.1", secret=CLUSTER_SECRET, data_dir=tmp_path, encrypt_backups=value)
