"""``kvorum service install``, which runs this machine's member under systemd.

The service may open 65,536 files.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from kvorum._cli.server.systemd_unit import (
    SystemdUnitSettings,
    get_group_ids,
    is_in_state_dir,
    render_environment_file,
    render_unit,
)
from kvorum._cli.up.flags import build_parser, get_protection_flags, parse_arguments
from kvorum._cli.up.instance import read_options
from kvorum._common.member_env_file import DIR_ENV_VAR, DirectoryMode
from kvorum._common.private_files import write_private_file
from kvorum._common.shell_commands import format_command
from kvorum._hosting.provisioning import backup_setup
from kvorum._hosting.provisioning.backup_credentials import (
    describe_temporary_login,
    use_credentials,
)
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import MemberDir, get_default_member_path
from kvorum._member.config import ConfigError, FlagError, ResolvedConfig, ServerConfig, load_config
from kvorum._operations.backup import store_variables

UNIT_PATH: Final = Path("/etc/systemd/system/kvorum.service")
START_COMMAND: Final = ("systemctl", "enable", "--now", "--no-block", UNIT_PATH.name)
"""This command does not wait for the member, which may have to wait for a majority."""

_DESCRIPTION: Final = """\
Run this machine's member under systemd. By default, this is the member that `kvorum up` created in
/var/lib/kvorum, or in the directory in KVORUM_DIR. With `up --instances` and its flags, the service
runs that command, as the owner of the directory. The service also gets this terminal's variables
for Kvorum, a proxy and the archive, except temporary logins. They are stored in a file that only
root can read.
"""

ENV_PREFIXES: Final = ("ETCD_", "KVORUM_")
"""The prefixes of environment variables with a member's settings."""
_UNPRIVILEGED_UID: Final = -1


def main(args: list[str]) -> int:
    """Run ``kvorum service`` with these arguments, and return the exit code."""
    options = build_service_parser().parse_args(args)
    try:
        if up_options := _parse_up_flags(options.command):
            if up_options.instances is not None:
                return _run_for_instance(options.action, options.command)
            return _run_for_up(options.action, up_options)
        return _run_for_flags(options.action, options.command)
    except (SetupError, OSError) as error:
        return _report_failure(str(error))


def _run_for_up(action: str, up_options: argparse.Namespace) -> int:
    member_dir = MemberDir(up_options.data_dir or get_default_member_path(os.environ))
    member_dir.require_mode(DirectoryMode.UP)
    protection = get_protection_flags(up_options)
    if up_options.backup_to or protection:
        backups = backup_setup.resolve_backup_config(member_dir, up_options.backup_to, protection)
    else:
        backups = backup_setup.load_backup_config(member_dir)
    # As at the member's start, so that the service gets no login that the saved one replaces.
    use_credentials(backups.variables)
    service = _unit_settings_for_up(member_dir, backups)
    unit = render_unit(service, str(_get_secrets_path()))
    if action == "show":
        sys.stdout.write(unit)
        return 0
    _require_linux()
    if not member_dir.has_member:
        raise SetupError(
            f"There is no member in {member_dir.path}. First run `kvorum up` as root in a terminal:"
            " it prints a password and a join command, which should not end up in a log. If the"
            f" member is in another directory, run: {DIR_ENV_VAR}=DIR kvorum service install"
        )
    _require_readable(
        service, _list_store_files(service.secrets | backups.variables) if backups.url else []
    )
    if up_options.backup_to or protection:
        backup_setup.save_backup_config(member_dir, backups, print)
        print("If the service is already running, restart it: systemctl restart kvorum")
    else:
        _warn_of_temporary_login(backups.url)
    return _install_unit(unit, service.secrets)


def _run_for_instance(action: str, command: list[str]) -> int:
    args = parse_arguments(command[1:])
    member_dir = MemberDir(args.data_dir or get_default_member_path(os.environ))
    if member_dir.has_member and member_dir.mode is DirectoryMode.UP:
        member_dir.require_mode(DirectoryMode.JOIN)
    # After a typing error, the instances would form an empty cluster beside the application's data.
    if not (os.path.isdir(member_dir.path) or is_in_state_dir(member_dir.path)):
        raise SetupError(
            f"{member_dir.path} does not exist. Create it for the user who should run the service:"
            f" {format_command('install', '-d', '-m', '700', '-o', 'USER', member_dir.path)}"
        )
    service = _unit_settings_for_instance(member_dir, command, args)
    read_options(member_dir, args)  # otherwise, only the journal would show a mistake
    unit = render_unit(service, str(_get_secrets_path()))
    if action == "show":
        sys.stdout.write(unit)
        return 0
    _require_linux()
    archive = args.backup_to or args.restore_from or ""
    files = _list_store_files(service.secrets) if archive else []
    _require_readable(service, [args.secret_file, args.config_file, *files])
    _warn_of_temporary_login(archive)
    return _install_unit(unit, service.secrets)


def _run_for_flags(action: str, flags: list[str]) -> int:
    try:
        loaded = load_config(flags, os.environ)
    except (ConfigError, FlagError) as error:
        raise SetupError(f"A member cannot start with these settings: {error}") from None
    if not isinstance(loaded, ResolvedConfig):
        raise SetupError(
            "Cannot install the service: with these flags, kvorum would exit without starting"
            " a member."
        )
    config = loaded.config
    service = _unit_settings_from_config(config, [_get_executable(), *flags])
    unit = render_unit(service, str(_get_secrets_path()))
    if action == "show":
        sys.stdout.write(unit)
        return 0
    _require_linux()
    files = [value for name, value in vars(config).items() if name.endswith("_file")]
    _require_readable(
        service, files + (_list_store_files(service.secrets) if config.backup_to else [])
    )
    _warn_of_temporary_login(config.backup_to)
    return _install_unit(unit, service.secrets)


def _get_executable() -> str:
    return str(Path(sys.argv[0]).absolute())


def _require_linux() -> None:
    if sys.platform != "linux":
        raise SetupError("`kvorum service install` requires Linux with systemd.")


def _list_store_files(variables: Mapping[str, str]) -> list[str]:
    return [variables.get(name, "") for name in store_variables.PATH_VARIABLES]


def _require_readable(service: SystemdUnitSettings, files: Iterable[str]) -> None:
    """Raise `SetupError` unless the service's user can read Kvorum, and those of these files that
    exist. systemd itself makes the files in its state directory readable."""
    existing = [os.path.abspath(path) for path in files if path and os.path.exists(path)]
    program = [service.command[0], str(Path(sys.executable).resolve()), __file__]
    paths = map(Path, program + [path for path in existing if not is_in_state_dir(path)])
    owner = _UNPRIVILEGED_UID if service.owner is None else service.owner
    if unreadable := find_unreadable_path(paths, owner):
        raise SetupError(
            f"The service's user cannot read {unreadable}. Install Kvorum in a directory that all"
            " users can read, such as /opt/kvorum. Move private keys to the member's directory, or"
            " allow the service's user to read them."
        )


def _warn_of_temporary_login(backup_to: str) -> None:
    if backup_to and (note := describe_temporary_login(backup_to)):
        print(note)


def _install_unit(unit: str, secrets: Mapping[str, str]) -> int:
    try:
        _write_secrets(secrets)
        UNIT_PATH.write_text(unit, "utf-8")
        subprocess.run(["systemctl", "daemon-reload"], check=True)
        subprocess.run(START_COMMAND, check=True)
    except OSError as error:
        return _report_failure(
            f"{error.filename}: {error.strerror}. This command requires root and systemd."
        )
    except subprocess.CalledProcessError as error:
        return _report_failure(
            f"Created {UNIT_PATH}, but this command failed: {format_command(*error.cmd)}"
        )
    print(
        f"The member now runs under systemd, as {UNIT_PATH}. To check it: systemctl status kvorum"
    )
    return 0


def _report_failure(message: str) -> int:
    print(message, file=sys.stderr)
    return 1


def build_service_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="kvorum service", description=_DESCRIPTION, allow_abbrev=False
    )
    parser.add_argument(
        "action",
        choices=["install", "show"],
        help="install and start the service, or only show its unit file",
    )
    parser.add_argument(
        "command",
        nargs=argparse.REMAINDER,
        help="arguments for `kvorum`, such as --config-file /etc/kvorum.yaml (default: up)",
    )
    return parser


# --- settings that the service takes from the terminal ------------------------------------------


def _parse_up_flags(command: list[str]) -> argparse.Namespace | None:
    """Return the flags of ``kvorum up``; None for any other command."""
    # With only this flag, the user wants backups for the existing member, and not a new member.
    flags = [arg.partition("=")[0] for arg in command if arg.startswith("-")]
    if flags == ["--backup-to"] and command[0].startswith("-"):
        command = ["up", *command]
    if command[:1] not in ([], ["up"]):
        return None
    return build_parser().parse_args(command[1:])


def _unit_settings_for_up(
    member_dir: MemberDir, backups: backup_setup.BackupSetup
) -> SystemdUnitSettings:
    archive = _get_archive_dir(backups.url)
    variables = _read_environment(backups.url)
    # Omit the flags of `up`: they are only for the first start, and a join token is a secret.
    return SystemdUnitSettings(
        [_get_executable(), "up"],
        writable_dirs=[member_dir.path],
        required_paths=[member_dir.config_file, member_dir.data_dir],
        owner=_choose_service_uid([member_dir.path], archive),
        archive_dir=archive,
        variables={DIR_ENV_VAR: member_dir.path},
        secrets={name: value for name, value in variables.items() if name not in backups.variables},
    )


def _unit_settings_for_instance(
    member_dir: MemberDir, command: list[str], args: argparse.Namespace
) -> SystemdUnitSettings:
    paths = {
        "--data-dir": args.data_dir,
        "--secret-file": args.secret_file,
        "--config-file": args.config_file,
    }
    # The service has another working directory. If a flag is repeated, its last value applies.
    absolute = [
        f"{flag}={os.path.abspath(path)}"
        for flag, path in paths.items()
        if path and not os.path.isabs(path)
    ]
    archive = _get_archive_dir(args.backup_to or "")
    return SystemdUnitSettings(
        [_get_executable(), *command, *absolute],
        writable_dirs=[member_dir.path],
        required_paths=[],  # an instance that has lost its files joins the others again
        owner=_choose_service_uid([member_dir.path], archive),
        archive_dir=archive,
        variables={DIR_ENV_VAR: member_dir.path},
        secrets=_read_environment(args.backup_to or args.restore_from or ""),
        is_instance=True,
    )


def _unit_settings_from_config(config: ServerConfig, command: list[str]) -> SystemdUnitSettings:
    log_dirs = [os.path.dirname(output) for output in config.log_outputs if os.path.isabs(output)]
    configured = dict.fromkeys(filter(None, (config.data_dir, config.wal_dir, *log_dirs)))
    directories = list(map(_find_existing_ancestor, configured))
    archive = _get_archive_dir(config.backup_to)
    owner = _choose_service_uid(directories, archive)
    cwd = os.getcwd()
    return SystemdUnitSettings(
        command,
        writable_dirs=directories,
        required_paths=[
            os.path.abspath(path)
            for path in (config.member_dir, config.wal_path)
            if os.path.exists(path)
        ],
        owner=owner,
        archive_dir=archive,
        variables={},
        secrets=_read_environment(config.backup_to),
        # Omit a directory that the service's user cannot enter.
        working_dir="" if owner is None and find_not_world_readable([Path(cwd)]) else cwd,
    )


def _find_existing_ancestor(path: str) -> str:
    """Return the path, or its nearest parent that exists."""
    path = os.path.abspath(path)
    # systemd creates everything in its state directory.
    while not os.path.exists(path) and not is_in_state_dir(path):
        path = os.path.dirname(path)
    return path


def _get_archive_dir(url: str) -> str:
    """Return the directory of an archive; empty for a bucket, or for a path inside systemd's state
    directory."""
    directory = url.removeprefix("file://") if url.startswith("file://") else ""
    return "" if is_in_state_dir(directory) else directory


def _choose_service_uid(directories: list[str], archive: str) -> int | None:
    """Return the ID of the user who must run a member that writes to these directories. None means
    a dynamic user of systemd."""
    owned_dir = next((path for path in directories if not is_in_state_dir(path)), None)
    if owned_dir is None and archive:
        # A dynamic user could not own the backups, because its ID changes.
        owned_dir = directories[0]
    return None if owned_dir is None else os.stat(_find_existing_ancestor(owned_dir)).st_uid


def _read_environment(backup_to: str) -> dict[str, str]:
    """Return the variables that the service takes from the terminal."""
    variables = {
        name: value
        for name, value in sorted(os.environ.items())
        if (name.startswith(ENV_PREFIXES) and name != DIR_ENV_VAR)
        or (name in store_variables.MACHINE_VARIABLES and value)
    }
    lasting = store_variables.read_lasting_from_environment(backup_to)
    return store_variables.make_paths_absolute(variables) | lasting


def _get_secrets_path() -> Path:
    return UNIT_PATH.with_suffix(".env")


def _write_secrets(variables: Mapping[str, str]) -> None:
    path = _get_secrets_path()
    if variables:
        write_private_file(str(path), render_environment_file(variables))
    else:
        path.unlink(missing_ok=True)


def find_not_world_readable(paths: Iterable[Path]) -> Path | None:
    """Return the first of these files, or of their parent directories, that some user cannot
    access."""
    return find_unreadable_path(paths, _UNPRIVILEGED_UID)


def find_unreadable_path(paths: Iterable[Path], uid: int) -> Path | None:
    """Return the first of these files, or of their parent directories, that this user cannot
    access. Root is treated like any other user, because the service has no capabilities."""
    groups = get_group_ids(uid)
    for path in paths:
        for part in (*reversed(path.parents), path):
            stat = os.stat(part)
            shift = 6 if stat.st_uid == uid else 3 if stat.st_gid in groups else 0
            if not stat.st_mode >> shift & (0o1 if part.is_dir() else 0o4):
                return part
    return None
