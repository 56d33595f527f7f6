"""An operator who runs the real commands on a model's archive, and does what their errors say.

Only the last step of a restore is replaced: it returns the data instead of writing a directory.
"""

from __future__ import annotations

import hashlib
import io
import re
import shlex
import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, TypeVar

import pytest

from kvorum._cli.ctl import command_definitions
from kvorum._cli.framework.argparser import parse_command_line
from kvorum._cli.framework.errors import CommandError
from kvorum._cli.framework.runner import run_command
from kvorum._cli.utl import main as utl_main
from kvorum._cli.utl import restore_archive, restore_local
from kvorum._hosting.autocluster import derived_credentials
from kvorum._hosting.provisioning import archive_restore
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.restore import RestoreTarget
from kvorum._hosting.provisioning.source_database import SourceDatabase
from kvorum._member.backend import Bucket
from kvorum._member.bootstrap.initial_cluster import build_initial_cluster
from kvorum._member.mvcc.offline_reader import read_live_records
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.compression_encryption import encode_private_key
from kvorum._operations.backup.origin import Origin
from kvorum._operations.backup.signing import ANY_KEY, NO_KEY, SigningKey
from tests.integration.operations.backup.model_cluster import URL

JOIN_PREFIX: Final = "join-"
_TOOLS: Final = {"kvorumctl": command_definitions.ROOT_COMMAND, "kvorumutl": utl_main.ROOT_COMMAND}
_THREE_MEMBERS: Final = ",".join(f"n{number}=http://10.0.0.{number}:2380" for number in (1, 2, 3))
T = TypeVar("T")


def run_in_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Run code that has its own event loop. The virtual clock stands still meanwhile."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


def derive_key(secret: str) -> SigningKey:
    """Only the secrets of ``embed.join`` also give a key for encryption."""
    key = SigningKey.from_secret(secret.encode().hex())
    if secret.startswith(JOIN_PREFIX):
        key.age_key = encode_private_key(hashlib.sha256(secret.encode()).digest())
    return key


def _derive_credentials(hexadecimal: str) -> SimpleNamespace:
    key = derive_key(bytes.fromhex(hexadecimal).decode())
    key.age_key = key.age_key or encode_private_key(bytes(32))
    return SimpleNamespace(signing_key=key)


class Restored(NamedTuple):
    revision: int
    records: dict[bytes, bytes]
    auth_revision: int
    cluster: int
    """The ID of the new cluster."""
    first_revision: int
    origin: Origin | None


class Trust(NamedTuple):
    """What the operator passes to a restore."""

    caller: Caller = Caller.TOOL
    keys: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    unsigned: bool = False


class Operator:
    """Each method returns a command's result, or else its error."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self._restored: list[Restored] = []
        self._count = 0
        self.identity = ""
        """The file with all private keys for encrypted backups."""
        patch.setattr(restore_archive, "restore_data_dir", self._capture)
        patch.setattr(
            archive_restore, "create_successor", lambda s, _, t, **__: self._capture(s, t)
        )
        patch.setattr(restore_local, "create_local_copy", lambda s, t, _: self._capture(s, t))
        patch.setattr(derived_credentials, "DerivedCredentials", _derive_credentials)

    def _capture(self, source: SourceDatabase, target: RestoreTarget) -> None:
        target.data_dir.mkdir()
        users = int.from_bytes(source.view.get(Bucket.AUTH_USERS, b"user") or b"")
        revision, records = source.newest_revision, read_live_records(source.view)
        first, cluster = revision + target.revision_bump, target.cluster.cluster_id
        self._restored.append(Restored(revision, records, users, cluster, first, target.origin))

    def run(self, words: Sequence[str]) -> tuple[str, str]:
        """Return the output and the error of a command."""
        invocation, output = parse_command_line(_TOOLS[words[0]], list(words[1:])), io.StringIO()
        shutil.rmtree(self._directory / "restored", ignore_errors=True)
        with redirect_stdout(output), redirect_stderr(io.StringIO()):
            try:
                run_in_thread(run_command, invocation)
            except CommandError as error:
                return output.getvalue(), str(error)
        return output.getvalue(), ""

    def restore(self, trust: Trust, *flags: str, members: int = 1) -> Restored | str:
        if trust.caller is not Caller.TOOL:
            assert not flags
            return self._restore_with_plan(trust)
        words = ["kvorumutl", "restore", URL, "--yes", *flags, *self._list_flags(trust)]
        if members == 3:
            words += "--name=n1", f"--initial-cluster={_THREE_MEMBERS}"
            words += ["--initial-advertise-peer-urls=http://10.0.0.1:2380"]
        output, error = self.run(words)
        if "nothing was restored yet" in error:
            errors = [self.run([*shlex.split(line), "--yes"])[1] for line in output.splitlines()]
            if not (error := max(errors)):
                assert self._restored[-3:] == self._restored[-1:] * 3, "the members differ"
        return error or self._restored[-1]

    def restore_local(self, trust: Trust, *flags: str) -> Restored | str:
        _, error = self.run(["kvorumutl", "restore-local", URL, *flags, *self._list_flags(trust)])
        return error or self._restored[-1]

    def _list_flags(self, trust: Trust) -> list[str]:
        return [
            f"--data-dir={self._directory}/restored",
            f"--signed-by={','.join(trust.keys)}",
            f"--unsigned={trust.unsigned}",
            f"--secret-file={self._write_secrets(trust)}",
            f"--identity={self.identity}",
        ]

    def _restore_with_plan(self, trust: Trust) -> Restored | str:
        keys = [*trust.keys, *(derive_key(secret).public_key for secret in trust.secrets)]
        keys += [NO_KEY, ANY_KEY] if trust.unsigned else []
        source = archive_restore.RestoreSource(trust.caller, URL, URL, keys, self.identity)
        self._count += 1
        cluster = build_initial_cluster("n=http://10.0.0.1:2380", "n", f"token {self._count}")
        shutil.rmtree(target := self._directory / "restored", ignore_errors=True)

        def restore() -> Restored | str:
            if (plan := archive_restore.plan_restore(source, str(self._directory))) is None:
                return "there are no backups here"
            archive_restore.restore(source, plan, cluster, str(target), password_hash="")
            return self._restored[-1]

        try:
            return run_in_thread(restore)
        except SetupError as error:
            return str(error)

    def _write_secrets(self, trust: Trust) -> str:
        paths = [self._directory / f"secret-{secret}" for secret in trust.secrets]
        for path, secret in zip(paths, trust.secrets, strict=True):
            path.write_text(secret)
        return ",".join(map(str, paths))

    def choose(self, command: str, trust: Trust) -> Trust:
        """Run a command from an error. Return what to pass to the next restore."""
        command = command.replace("FILE", self._write_secrets(trust))
        output, error = self.run(shlex.split(command))
        print("       ", command[:90], error)
        assert not error or " is damaged. Delete it" in error, error
        if match := re.search(r"restore with: --signed-by (\S+)", output):
            return trust._replace(keys=tuple(match[1].split(",")))
        return trust


def find_choices(error: str) -> dict[str, str]:
    """Return the commands that an error offers, by their line of history."""
    return {
        match[2]: match[1] for match in re.finditer(r"`(kvorumctl backup choose (\S+) .*?)`", error)
    }
