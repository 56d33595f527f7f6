"""Starts a member from a command line."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, NoReturn

from kvorum import compiled
from kvorum.commands.cli import process
from kvorum.commands.up.home import home_with
from kvorum.common import failpoint, log
from kvorum.common.buildinfo import version_text
from kvorum.common.config import ConfigError, FlagError, Resolved, ServerConfig, load
from kvorum.common.config.args import CommandLine
from kvorum.common.config.logs import configure_log
from kvorum.common.config.report import start_fields
from kvorum.common.fast_imports import import_trees, without_collector
from kvorum.common.masking import masked_arguments

if TYPE_CHECKING:
    from kvorum.member.ipc.lastwords import LastWords

SEE_HELP = "\nUsage: kvorum [flags]\nSee kvorum --help for all flags.\n"

lg = log.get_logger()


def start(args: list[str], report: Callable[[LastWords], None] = lambda _: None) -> int:
    """Run ``kvorum`` with these arguments. Return the exit code: 0 for help, version and a clean
    exit, 1 for invalid settings or a failed start, and 2 for an invalid command line. If the member
    stops because of an error, ``report`` is called with the reason."""
    try:
        _start_failpoints()
        loaded = load(args, os.environ)
        if isinstance(loaded, CommandLine):
            # Imported here because starts do not need it.
            from kvorum.common.config.helptext import help_text

            sys.stdout.write(help_text() if loaded.wants_help else version_text())
            return 0
        process.take_signals()
        configure_log(loaded.config)
    except FlagError as error:
        sys.stderr.write(f"{error}\n{SEE_HELP}")
        return 2
    except ConfigError as error:
        return _report_bad_settings(args, error)
    return _run(args, loaded, report)


def start_up(args: list[str]) -> int:
    """Run ``kvorum up`` with these arguments, which creates a member's settings and starts it."""
    from kvorum.commands.up.main import main, parser

    wanted = parser().parse_args(args)
    process.take_signals()
    return main(wanted, start)


def _start_failpoints() -> None:
    """Enable the failpoints in the environment variables. Raises ConfigError if the variables are
    malformed."""
    try:
        unknown = failpoint.start(os.environ)
    except (OSError, ValueError) as error:
        raise ConfigError(f"failpoints: {error}") from None
    if unknown:
        lg.warn("ignoring unknown failpoints", names=unknown)


def _report_bad_settings(args: list[str], error: ConfigError) -> int:
    lg.info("Running: ", args=masked_arguments([sys.argv[0], *args]))
    lg.warn("failed to verify flags", error=error)
    if "--advertise-client-urls is required" in str(error):
        lg.warn("advertise client URLs are not set", error=error)
    return 1


def _run(args: list[str], loaded: Resolved, report: Callable[[LastWords], None]) -> int:
    lg.info("Running: ", args=masked_arguments([sys.argv[0], *args]))
    for level, msg, fields in loaded.notices:
        {"info": lg.info, "warn": lg.warn}[level](msg, **fields)
    _look_at_data_dir(loaded.config)
    process.prepare()
    initialized = _is_initialized(loaded.config)
    lg.info(
        "starting an etcd server", **start_fields(loaded.config, member_initialized=initialized)
    )
    # Import the member's modules here, so that the errors above are reported without delay.
    with without_collector():
        import_trees()
        from kvorum.commands.cli.run import run

    _log_form()
    _look_after(loaded.config)
    return run(loaded.config, report)


def _look_after(config: ServerConfig) -> None:
    """Start the background tasks of a member that ``kvorum up`` created, no matter how it is
    started."""
    home = home_with(config.data_dir)
    if home is not None:
        from kvorum.commands.up.attending import keep
        from kvorum.commands.up.backups import use_credentials

        use_credentials(home)
        keep(home, config)


def _log_form() -> None:
    """Log whether the hot modules are compiled, because this explains why a member is slow."""
    if compiled.in_use():
        lg.info("hot modules are compiled")
    elif os.environ.get("KVORUM_PLAIN"):
        lg.info("hot modules run as plain Python because KVORUM_PLAIN is set")
    else:
        lg.warn("hot modules are not compiled; the member runs at half speed")


def _is_initialized(config: ServerConfig) -> bool:
    """Whether the member has run before, so that it has a write-ahead log."""
    try:
        return any(name.endswith(".wal") for name in os.listdir(config.wal_path))
    except OSError:
        return False


def _look_at_data_dir(config: ServerConfig) -> None:
    """Log whether the data directory already contains data. Exit the process if the directory
    cannot be read, or contains the data of a v2 proxy."""
    try:
        names = sorted(os.listdir(config.data_dir))
    except FileNotFoundError:
        names = []
    except OSError as error:
        _refuse_data_dir("failed to list data directory", config, error)
    for name in names:
        # --auto-tls stores its certificates in ``fixtures``.
        if name not in ("member", "proxy", "fixtures"):
            lg.warn(
                "found invalid file under data directory", filename=name, data_dir=config.data_dir
            )
    if "proxy" in names:
        _refuse_data_dir("v2 http proxy data in the data directory", config, None)
    if "member" in names:
        lg.info("server has already been initialized", data_dir=config.data_dir, dir_type="member")
    else:
        lg.info("Initialize and start etcd server", data_dir=config.data_dir, dir_type="empty")


def _refuse_data_dir(msg: str, config: ServerConfig, error: OSError | None) -> NoReturn:
    lg.fatal(msg, dir=config.data_dir, error=error)
