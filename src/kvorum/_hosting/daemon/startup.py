"""Starts a member from a command line."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from kvorum import compiled_modules
from kvorum._common import failpoint, log
from kvorum._common.buildinfo import format_version_output
from kvorum._common.current_process import pause_gc_then_freeze
from kvorum._common.exit_codes import EXIT_BAD_FLAGS, EXIT_FAILED, EXIT_OK
from kvorum._common.redact import redact_arguments
from kvorum._hosting.daemon import process_setup
from kvorum._hosting.provisioning.member_dir import find_member_dir_by_data_dir
from kvorum._member.config import ConfigError, FlagError, ResolvedConfig, ServerConfig, load_config
from kvorum._member.config.flag_parser import ParsedCommandLine
from kvorum._member.config.logging_setup import configure_logging
from kvorum._member.config.startup_log_fields import build_startup_log_fields

if TYPE_CHECKING:
    from kvorum._hosting.assembly.member import Member
    from kvorum._member.ipc.exit_report import MemberExitReport


USAGE_HINT = "\nUsage: kvorum [flags]\nSee kvorum --help for all flags.\n"

lg = log.get_logger()


def start_from_args(
    args: list[str],
    on_error: Callable[[MemberExitReport], None] = lambda _: None,
    on_unsaved_changes: Callable[[str], object] = lambda _: None,
    create: Callable[[ServerConfig], Member] | None = None,
) -> int:
    """Run ``kvorum`` with these arguments. Return one of the `exit_codes`. If the member stops
    because of an error, ``on_error`` is called with the reason. If it stops before its last changes
    are in the backups, ``on_unsaved_changes`` is called with a message. ``create`` replaces
    the constructor of the member."""
    try:
        _start_failpoints()
        loaded = load_config(args, os.environ)
        if isinstance(loaded, ParsedCommandLine):
            # Imported here because a normal start does not need it.
            from kvorum._member.config.help_text import format_help

            sys.stdout.write(format_help() if loaded.wants_help else format_version_output())
            return EXIT_OK
        process_setup.configure_signals()
        configure_logging(loaded.config)
    except FlagError as error:
        sys.stderr.write(f"{error}\n{USAGE_HINT}")
        return EXIT_BAD_FLAGS
    except ConfigError as error:
        return _report_bad_settings(args, error)
    return _prepare_and_run(args, loaded, on_error, on_unsaved_changes, create)


def _start_failpoints() -> None:
    """Enable the failpoints in the environment variables. Raises ConfigError if the variables are
    malformed."""
    try:
        unknown = failpoint.init_from_gofail_env(os.environ)
    except (OSError, ValueError) as error:
        raise ConfigError(f"failpoints: {error}") from None
    if unknown:
        lg.warn("ignoring unknown failpoints", names=unknown)


def _report_bad_settings(args: list[str], error: ConfigError) -> int:
    lg.info("Running: ", args=redact_arguments([sys.argv[0], *args]))
    lg.warn("failed to verify flags", error=error)
    if "--advertise-client-urls is required" in str(error):
        lg.warn("advertise client URLs are not set", error=error)
    return EXIT_FAILED


def _prepare_and_run(
    args: list[str],
    loaded: ResolvedConfig,
    on_error: Callable[[MemberExitReport], None],
    on_unsaved_changes: Callable[[str], object],
    create: Callable[[ServerConfig], Member] | None,
) -> int:
    lg.info("Running: ", args=redact_arguments([sys.argv[0], *args]))
    for level, msg, fields in loaded.notices:
        {"info": lg.info, "warn": lg.warn}[level](msg, **fields)
    _check_data_dir(loaded.config)
    process_setup.prepare_process()
    initialized = _is_initialized(loaded.config)
    lg.info(
        "starting an etcd server",
        **build_startup_log_fields(loaded.config, member_initialized=initialized),
    )
    # Import the member's modules here, so that the errors above are reported without delay.
    with pause_gc_then_freeze():
        from kvorum._hosting.daemon.member_runner import create_default_member, run_member

    _log_compilation_status()
    config = _prepare_managed_member(loaded.config)
    create_member = partial(
        create_default_member, on_unsaved_changes=on_unsaved_changes, create=create
    )
    return run_member(config, on_error, create_member)


def _prepare_managed_member(config: ServerConfig) -> ServerConfig:
    """Start the background tasks of a member that ``kvorum up`` or ``embed.join`` created, however
    it is started, and complete its settings."""
    if (member_dir := find_member_dir_by_data_dir(config.data_dir)) is None:
        return config
    from kvorum._hosting.provisioning.backup_credentials import (
        delete_unused_credentials,
        export_backup_credentials,
    )
    from kvorum._hosting.provisioning.backup_setup import add_signing_key
    from kvorum._hosting.provisioning.maintenance import start_maintenance_threads

    try:
        export_backup_credentials(member_dir)
    except OSError as error:
        lg.fatal("cannot read the credentials for backups", error=error)
    with suppress(OSError):  # a full disk must not prevent a start
        if names := delete_unused_credentials(member_dir):
            lg.warn(
                "deleted variables that backups do not use",
                path=member_dir.backup_env_file,
                names=names,
            )
    start_maintenance_threads(member_dir, config)
    try:
        return add_signing_key(member_dir, config)
    except OSError as error:
        lg.fatal("cannot create the key that signs backups", error=error)


def _log_compilation_status() -> None:
    """Log whether the hot modules are compiled, because this explains why a member is slow."""
    if compiled_modules.is_compiled():
        lg.info("hot modules are compiled")
    elif compiled_modules.is_build_missing():
        lg.warn("hot modules are not compiled", advice=compiled_modules.format_compile_advice())
    else:
        lg.info("hot modules run as interpreted Python because KVORUM_NO_EXTENSIONS is set")


def _is_initialized(config: ServerConfig) -> bool:
    """Whether the member has run before, so that it has a write-ahead log."""
    try:
        return any(name.endswith(".wal") for name in os.listdir(config.wal_path))
    except OSError:
        return False


def _check_data_dir(config: ServerConfig) -> None:
    """Log whether the data directory already contains data. Exit the process if the directory
    cannot be read, or contains the data of a v2 proxy."""
    try:
        names = sorted(os.listdir(config.data_dir))
    except FileNotFoundError:
        names = []
    except OSError as error:
        _exit_with_data_dir_error("failed to list data directory", config, error)
    for name in names:
        # --auto-tls stores its certificates in ``fixtures``.
        if name not in ("member", "proxy", "fixtures", "backup"):
            lg.warn(
                "found invalid file under data directory", filename=name, data_dir=config.data_dir
            )
    if "proxy" in names:
        _exit_with_data_dir_error("v2 http proxy data in the data directory", config, None)
    if "member" in names:
        lg.info("server has already been initialized", data_dir=config.data_dir, dir_type="member")
    else:
        lg.info("Initialize and start etcd server", data_dir=config.data_dir, dir_type="empty")


def _exit_with_data_dir_error(msg: str, config: ServerConfig, error: OSError | None) -> NoReturn:
    lg.fatal(msg, dir=config.data_dir, error=error)
