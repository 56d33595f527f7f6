"""``kvorum service install``, which runs this machine's member under systemd."""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum.commands.cli.unit import UnitSettings, environment_file, groups_of, is_shared, unit_for
from kvorum.commands.up import backups
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.home import Home, folder_for
from kvorum.common.config import ConfigError, FlagError, Resolved, ServerConfig, load
from kvorum.common.memberdir import DIR_VARIABLE

PATH: Final = Path("/etc/systemd/system/kvorum.service")
START: Final = ("systemctl", "enable", "--now", "--no-block", PATH.name)
"""This command does not wait for the member, which may have to wait for a majority."""

_ABOUT: Final = """\
Run this machine's member under systemd. By default, this is the member that `kvorum up` created in
/var/lib/kvorum, or in the directory in KVORUM_DIR. Run `kvorum up` in a terminal first, because it
prints a password and a join command. The service also gets Kvorum's environment variables from this
terminal, which are stored in a file that only root can read.
"""

READ_BY_KVORUM: Final = ("ETCD_", "KVORUM_", "AWS_", "AZURE_", "GOOGLE_")
"""The prefixes of environment variables with a member's settings or its archive's credentials."""
_NOBODY: Final = -1


def main(args: list[str]) -> int:
    """Run ``kvorum service`` with these arguments, and return the exit code."""
    wanted = _parser().parse_args(args)
    program = str(Path(sys.argv[0]).absolute())
    up = _flags_of_up(wanted.command)
    home = Home(up.data_dir or folder_for(os.environ)) if up else None
    setup = None
    reads = [program, str(Path(sys.executable).resolve()), __file__]
    if up is not None and home is not None:
        try:
            setup = backups.choose(home, up.backup_to) if up.backup_to else None
        except Trouble as trouble:
            return _fail(str(trouble))
        service = _run_by_up(home, program, (setup or backups.saved(home)).url)
    else:
        try:
            loaded = load(wanted.command, os.environ)
        except (ConfigError, FlagError) as error:
            return _fail(f"A member cannot start with these settings: {error}")
        if not isinstance(loaded, Resolved):
            return _fail("These flags do not start a member.")
        service = _run_by_flags(loaded.config, [program, *wanted.command])
        reads += _files_of(loaded.config)
    unit = unit_for(service, str(_secrets_file()))
    if wanted.action == "show":
        sys.stdout.write(unit)
        return 0
    if sys.platform != "linux":
        return _fail("`kvorum service install` requires Linux with systemd.")
    if home is not None and not home.has_member:
        return _fail(
            f"There is no member in {home.folder}. First run `kvorum up` as root in a terminal: it"
            " prints a password and a join command, which should not end up in a log. If the member"
            f" is in another directory, run: {DIR_VARIABLE}=DIR kvorum service install"
        )
    paths = map(Path, reads)
    owner = service.owner
    hidden = closed_to_others(paths) if owner is None else closed_to(paths, owner)
    if hidden:
        return _fail(
            f"The service's user cannot read {hidden}. Install Kvorum in a directory that all users"
            " can read, such as /opt/kvorum. Move private keys to the member's directory, or allow"
            " the service's user to read them."
        )
    if home is not None and setup is not None:
        backups.apply(home, setup, print)
        print("If the service is already running, restart it: systemctl restart kvorum")
    return _install(unit, service.secrets)


def _install(unit: str, secrets: Mapping[str, str]) -> int:
    try:
        _write_secrets(secrets)
        PATH.write_text(unit)
        subprocess.run(["systemctl", "daemon-reload"], check=True)
        subprocess.run(START, check=True)
    except OSError as error:
        return _fail(f"{error.filename}: {error.strerror}. This command requires root and systemd.")
    except subprocess.CalledProcessError as error:
        return _fail(f"Created {PATH}, but this command failed: {shlex.join(error.cmd)}")
    print(f"The member now runs under systemd, as {PATH}. To check it: systemctl status kvorum")
    return 0


def _fail(text: str) -> int:
    print(text, file=sys.stderr)
    return 1


def _parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(prog="kvorum service", description=_ABOUT, allow_abbrev=False)
    made.add_argument(
        "action",
        choices=["install", "show"],
        help="install and start the service, or only show its unit file",
    )
    made.add_argument(
        "command",
        nargs=argparse.REMAINDER,
        help="arguments for `kvorum`, such as --config-file /etc/kvorum.yaml (default: up)",
    )
    return made


# --- settings that the service takes from the terminal ------------------------------------------


def _flags_of_up(command: list[str]) -> argparse.Namespace | None:
    """Return the flags of ``kvorum up``; None for any other command."""
    # With only this flag, the user wants backups for the existing member, and not a new member.
    flags = [word.partition("=")[0] for word in command if word.startswith("-")]
    if flags == ["--backup-to"] and command[0].startswith("-"):
        command = ["up", *command]
    if command[:1] not in ([], ["up"]):
        return None
    from kvorum.commands.up.main import parser

    return parser().parse_args(command[1:])


def _run_by_up(home: Home, program: str, backup_to: str) -> UnitSettings:
    archive = _archive_folder(backup_to)
    # Omit the flags of `up`: they are only for the first start, and a join token is a secret.
    return UnitSettings(
        [program, "up"],
        places=[home.folder],
        required=[home.config, home.data],
        owner=_owner([home.folder], archive),
        archive=archive,
        variables={DIR_VARIABLE: home.folder},
        secrets=_variables(os.environ),
    )


def _run_by_flags(config: ServerConfig, command: list[str]) -> UnitSettings:
    logs = [os.path.dirname(output) for output in config.log_outputs if os.path.isabs(output)]
    named = dict.fromkeys(filter(None, (config.data_dir, config.wal_dir, *logs)))
    places = list(map(_existing, named))
    archive = _archive_folder(config.backup_to)
    owner = _owner(places, archive)
    here = os.getcwd()
    return UnitSettings(
        command,
        places=places,
        required=[
            os.path.abspath(path)
            for path in (config.member_dir, config.wal_path)
            if os.path.exists(path)
        ],
        owner=owner,
        archive=archive,
        variables={},
        secrets=_variables(os.environ),
        # Omit a directory that the service's user cannot enter.
        folder="" if owner is None and closed_to_others([Path(here)]) else here,
    )


def _existing(path: str) -> str:
    """Return the path, or its nearest parent that exists."""
    path = os.path.abspath(path)
    # systemd creates everything in the shared directory.
    while not os.path.exists(path) and not is_shared(path):
        path = os.path.dirname(path)
    return path


def _archive_folder(url: str) -> str:
    """Return the directory of an archive; empty for a bucket, and in the shared directory."""
    folder = url.removeprefix("file://") if url.startswith("file://") else ""
    return "" if is_shared(folder) else folder


def _owner(places: list[str], archive: str) -> int | None:
    """Return the ID of the user who must run a member that writes to these directories. None means
    a dynamic user of systemd."""
    elsewhere = next((place for place in places if not is_shared(place)), None)
    if elsewhere is None and archive:
        # A dynamic user could not own the backups, because its ID changes.
        elsewhere = places[0]
    return None if elsewhere is None else os.stat(_existing(elsewhere)).st_uid


def _variables(environ: Mapping[str, str]) -> dict[str, str]:
    return {
        name: value
        for name, value in sorted(environ.items())
        if name.startswith(READ_BY_KVORUM) and name != DIR_VARIABLE
    }


def _files_of(config: ServerConfig) -> list[str]:
    """Return the files in the settings, except for those that systemd makes readable for the
    service's user."""
    named = (value for name, value in vars(config).items() if name.endswith("_file"))
    paths = [os.path.abspath(path) for path in named if path and os.path.exists(path)]
    return [path for path in paths if not is_shared(path)]


def _secrets_file() -> Path:
    return PATH.with_suffix(".env")


def _write_secrets(variables: Mapping[str, str]) -> None:
    path = _secrets_file()
    with suppress(FileNotFoundError):
        path.unlink()
    if variables:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(environment_file(variables))


def closed_to_others(paths: Iterable[Path]) -> Path | None:
    """Return the first of these files, or of their parent directories, that some user cannot
    access."""
    return closed_to(paths, _NOBODY)


def closed_to(paths: Iterable[Path], user: int) -> Path | None:
    """Return the first of these files, or of their parent directories, that this user cannot
    access. Root is treated like any other user, because the service has no capabilities."""
    groups = groups_of(user)
    for path in paths:
        for part in (*reversed(path.parents), path):
            found = os.stat(part)
            shift = 6 if found.st_uid == user else 3 if found.st_gid in groups else 0
            if not found.st_mode >> shift & (0o1 if part.is_dir() else 0o4):
                return part
    return None
