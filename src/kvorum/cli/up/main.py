"""The ``kvorum up`` command."""

from __future__ import annotations

import argparse
import errno
import json
import os
import socket
import sys
from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvorum.cli.framework.progress_bar import erase_progress
from kvorum.cli.up import failure_messages, join
from kvorum.cli.up.bootstrap import (
    DataCreator,
    bootstrap_cluster,
    create_empty_data,
    discard_incomplete_bootstrap,
    finalize_bootstrap,
)
from kvorum.cli.up.finish_setup import finish_setup_with_retries
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.common.member_env_file import DIR_ENV_VAR, DirectoryMode
from kvorum.common.private_files import write_private_file
from kvorum.common.stdio import escape_lines_for_terminal
from kvorum.common.supervision import start_thread_with_restarts
from kvorum.compiled_modules import format_compile_advice, is_build_missing
from kvorum.config.resolve_defaults import detect_default_host
from kvorum.daemon import process_setup
from kvorum.daemon.startup import start_from_args
from kvorum.member.ipc.exit_report import MemberExitReport
from kvorum.net.urls import URL, WILDCARD_TO_LOOPBACK
from kvorum.provisioning import backup_setup, change_address, default_settings
from kvorum.provisioning.errors import SetupError
from kvorum.provisioning.join_token import parse_join_token
from kvorum.provisioning.member_certificate import load_member_config, write_member_certificate
from kvorum.provisioning.member_dir import SYSTEM_DIR, MemberDir, get_default_member_path

_DEFAULT_LISTEN_ADDRESS: Final = "0.0.0.0:2379"
_LOG_TAIL_BYTES: Final = 1 << 16
"""How much of the end of the log to search for the reason for a failed start."""

_ONLY_WITH_INSTANCES: Final = (
    *("secret-file", "members", "no-create", "no-auth", "config-file", "listen-probes"),
)
_NOT_WITH_INSTANCES: Final = (
    "join",
    "replace",
    "name",
    "listen",
    "signed-by",
    "unsigned",
    "identity",
    "no-tls",
)

_DESCRIPTION: Final = """\
Start a member with secure defaults: TLS, authentication, a quota, and automatic compaction. The
first run creates a new cluster, or joins an existing one if you pass --join. Later runs start the
same member again; with --listen or --advertise, they move it to another address. Its settings are
in kvorum.yaml, which you can edit. With --instances, the same command runs on every machine
instead, and the machines form and maintain the cluster by themselves.
"""


def main(argv: list[str]) -> int:
    """Return the exit code. If a signal stops the member, the process exits by that signal."""
    args = _parse_arguments(argv)
    process_setup.configure_signals()
    member_dir = MemberDir(args.data_dir or get_default_member_path(os.environ))
    try:
        if args.instances is not None:
            from kvorum.cli.up.instance import Instance

            return Instance(member_dir, args).run()
        is_new = not member_dir.has_member
        prepare_member_dir(member_dir, args)
    except SetupError as setup_error:
        return _report_failure(str(setup_error))
    except (Unavailable, OutcomeUnknown) as error:
        return _report_failure(
            f"The cluster is not responding: {error}. Make sure that more than half of its members"
            " are running. Then run this command again."
        )
    except Error as error:
        return _report_failure(f"The cluster refused a request: {error}")
    except OSError as error:
        return _report_failure(
            f"{error.filename or member_dir.path}: {error.strerror}. Check that you can write to"
            " it."
        )
    if member_dir.path != get_default_member_path(os.environ):
        print_line(
            f"To use kvorumctl with this member, run: export {DIR_ENV_VAR}={member_dir.path}"
        )
    if is_build_missing():
        print_line(f"This server is not compiled. {format_compile_advice()}")
    # Print no token when a supervisor restarts the member: tokens are secret and would fill its
    # log.
    print_token = sys.stdout.isatty() or (is_new and not _is_stdout_journal())
    task = partial(
        finish_setup_with_retries, member_dir, print_line, print_token=print_token, is_new=is_new
    )
    start_thread_with_restarts("up", task)
    return _run_member(member_dir)


def print_line(text: str) -> None:
    erase_progress()
    # If the output is closed, the member keeps running. `print` would keep the text and fail again
    # when the process exits.
    with suppress(OSError):
        os.write(1, os.fsencode(f"{escape_lines_for_terminal(text)}\n"))


def _is_stdout_journal() -> bool:
    """Whether the output goes to systemd's journal, which many users can read."""
    output = os.fstat(1)
    # As systemd.exec(5) recommends: a child may inherit the variable but not the stream.
    return os.environ.get("JOURNAL_STREAM") == f"{output.st_dev}:{output.st_ino}"


def _report_failure(text: str) -> int:
    print(escape_lines_for_terminal(text), file=sys.stderr)
    return 1


def _validate_member_name(text: str) -> str:
    # An empty name comes from an unset variable, and --replace would replace no member.
    if not text or set(text) & {",", "="}:
        raise argparse.ArgumentTypeError('a name must not be empty or contain a comma or "="')
    return text


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="kvorum up", description=_DESCRIPTION, allow_abbrev=False, argument_default=""
    )
    parser.add_argument(
        "--join",
        metavar="TOKEN",
        default=None,
        help="join the cluster that issued this token; - reads the token from standard input",
    )
    for flag, text in (
        ("--replace", "with --join: replace this member of the cluster"),
        ("--name", "name of the new member (default: the machine's host name)"),
    ):
        parser.add_argument(
            flag, metavar="NAME", type=_validate_member_name, default=None, help=text
        )
    parser.add_argument(
        "--listen",
        metavar="HOST[:PORT]",
        help="listen for clients on this address, and for members on the next port (default:"
        f" {_DEFAULT_LISTEN_ADDRESS})",
    )
    parser.add_argument(
        "--advertise",
        metavar="HOST[:PORT]",
        help="address at which other machines can reach this one (default: detected)",
    )
    parser.add_argument(
        "--data-dir",
        metavar="DIR",
        help=f"directory for all files of the member (default: {DIR_ENV_VAR} if set, otherwise"
        f" {SYSTEM_DIR} for root and ~/.local/share/kvorum for other users)",
    )
    parser.add_argument(
        "--backup-to",
        metavar="URL",
        default=None,
        help="back up continuously to this archive, such as s3://bucket/prefix, with the"
        f' credentials in the environment; "{backup_setup.BACKUPS_OFF}" disables backups'
        " (default: the setting of this member, or of the cluster that it joins)",
    )
    parser.add_argument(
        "--restore-from",
        metavar="URL",
        default=None,
        help="if this command creates a cluster, start it with the newest backups in this archive",
    )
    parser.add_argument(
        "--signed-by",
        metavar="KEY",
        help="with --restore-from: only accept backups with these public keys, separated by"
        " commas (default: the archive's only key)",
    )
    parser.add_argument(
        "--unsigned",
        action="store_true",
        default=False,
        help="with --restore-from: also accept backups that are not signed with a trusted key",
    )
    parser.add_argument(
        "--identity", metavar="FILE", help="with --restore-from: the age key that decrypts backups"
    )
    parser.add_argument(
        "--no-tls",
        action="store_true",
        default=False,
        help="do not encrypt connections; use this only on a trusted network",
    )
    _add_instance_arguments(parser)
    return parser


def _add_instance_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--instances",
        metavar="LIST",
        default=None,
        help="form a cluster with these machines, as HOST[:PORT] separated by commas, or one DNS"
        " name for all. KVORUM_ROOT_PASSWORD sets the password of the user root",
    )
    add(
        "--members",
        type=int,
        choices=(1, 3, 5),
        metavar="N",
        default=None,
        help="with --instances: how many of them vote: 1, 3 or 5 (default: 3)",
    )
    for flag, metavar, text in (
        (
            "--secret-file",
            "FILE",
            "their secret, then any fallbacks, one per line (default: the"
            " contents of KVORUM_SECRET)",
        ),
        ("--config-file", "FILE", "further settings, such as listen-client-urls for applications"),
        ("--listen-probes", "HOST:PORT", "serve /livez and /readyz over HTTP on this address"),
    ):
        add(flag, metavar=metavar, help=f"with --instances: {text}")
    for flag, text in (
        ("--no-create", "only join an existing cluster; never create or restore one"),
        ("--no-auth", "let all clients in without a password"),
    ):
        add(flag, action="store_true", default=False, help=f"with --instances: {text}")


def _parse_arguments(argv: list[str]) -> argparse.Namespace:
    parser = build_parser()
    args = parser.parse_args(argv)
    has_instances = args.instances is not None
    for flag in _NOT_WITH_INSTANCES if has_instances else _ONLY_WITH_INSTANCES:
        if getattr(args, flag.replace("-", "_")):
            parser.error(
                f"--{flag} cannot be used with{'' if has_instances else 'out'} --instances"
            )
    if not has_instances:
        if "KVORUM_ROOT_PASSWORD" in os.environ:
            parser.error("KVORUM_ROOT_PASSWORD cannot be used without --instances")
        args.backup_to, args.restore_from = args.backup_to or "", args.restore_from or ""
    return args


def prepare_member_dir(member_dir: MemberDir, args: argparse.Namespace) -> None:
    """Create the files of a member, if they do not exist. Raises SetupError, OSError, and client
    errors."""
    if (args.signed_by or args.unsigned or args.identity) and not args.restore_from:
        raise SetupError("--signed-by, --unsigned and --identity require --restore-from URL.")
    if args.restore_from and args.join is not None:
        raise SetupError("--restore-from creates a cluster, so it cannot be used with --join.")
    member_dir.require_mode(DirectoryMode.UP)
    # An earlier attempt may have been interrupted right before its last step.
    finalize_bootstrap(member_dir)
    if member_dir.has_member:
        if args.join is not None:
            join.check_same_cluster(member_dir, parse_join_token(_read_join_token(args)))
        _prepare_restart(member_dir, args)
        if args.backup_to:
            backup_setup.save_backup_config(
                member_dir,
                backup_setup.resolve_backup_config(member_dir, args.backup_to),
                print_line,
            )
    elif os.path.exists(member_dir.data_dir):
        raise SetupError(
            f"{member_dir.data_dir} was not created by `kvorum up`. Start that member in the same"
            " way as before, or choose another directory with --data-dir."
        )
    elif args.join is not None:  # an empty token must not create a new cluster
        _join_cluster(member_dir, args)
    # If there are settings but no data, the data is lost. If there is an access file but no draft,
    # this machine has begun to join a cluster. If --join is missing now, that is a mistake, and
    # must not create another cluster.
    elif os.path.exists(member_dir.config_file) or (
        member_dir.load_access() and not os.path.exists(member_dir.draft_config_file)
    ):
        raise SetupError(
            f"This member's data is missing from {member_dir.data_dir}, or the member never"
            " finished joining. To join as a new member, run `kvorumctl member token` on another"
            " machine in the cluster, then run this here: kvorum up --join TOKEN"
        )
    else:
        _create_cluster(member_dir, args)
    change_address.record_advertised_address(
        member_dir,
        load_member_config(member_dir.config_file).advertise_client_urls[0].host,
        detect_default_host(),
    )


def _prepare_restart(member_dir: MemberDir, args: argparse.Namespace) -> None:
    """Prepare the start of an existing member, whose address may have changed."""
    config = load_member_config(member_dir.config_file)
    if not config.other_peer_urls and not os.listdir(member_dir.data_dir):
        raise SetupError(
            f"This member's data is missing from {member_dir.data_dir}. If the cluster has no other"
            " members, restore a backup. Otherwise, delete that empty directory, run `kvorumctl"
            " member token` on another machine, then run this here: kvorum up --join TOKEN"
        )
    old = change_address.get_member_addresses(config)
    listen, advertise = args.listen, args.advertise
    if (
        not listen
        and not advertise
        and change_address.has_lost_address(member_dir, old.advertise_url.host)
    ):
        advertise = detect_default_host() if change_address.uses_default_route(member_dir) else ""
        print_line(f"This machine no longer has the address {old.advertise_url.host}.")
        if not advertise:
            print_line(
                "If it has a new one, stop this member and run: kvorum up --advertise NEW_ADDRESS"
            )
    new = change_address.choose_new_addresses(old, listen, advertise)
    for url in (*config.listen_client_urls, *config.listen_peer_urls):
        # An address that the member is leaving only has to be free if the machine still has it.
        if (
            new.listen_url == old.listen_url
            or url.host in WILDCARD_TO_LOOPBACK
            or change_address.is_local_address(url.host)
        ):
            with failure_messages.report_listen_failure(config, url):
                _require_free_port(url, "This member may already be running.")
    if new != old:
        _require_free_ports(new)
        change_address.rewrite_member_addresses(member_dir, config, new)
        print_line(
            f"{config.name} now listens on {new.listen_url.netloc} and advertises"
            f" {new.advertise_url}."
        )
    elif args.name or args.no_tls or args.restore_from:
        print_line(
            f"Flags were ignored: this member already has its settings, in {member_dir.config_file}"
        )


def _create_cluster(member_dir: MemberDir, args: argparse.Namespace) -> None:
    if args.replace:
        raise SetupError("--replace requires --join TOKEN.")
    if _is_stdout_journal():
        raise SetupError(
            f"There is no member in {member_dir.path}. Creating a cluster here would write root's"
            " password to the system's journal. Run `kvorum up` in a terminal first. If the member"
            f" is in another directory, set {DIR_ENV_VAR} to that directory."
        )
    addresses = default_settings.choose_addresses(
        args.listen or _DEFAULT_LISTEN_ADDRESS,
        args.advertise,
        detect_default_host(),
        tls=not args.no_tls,
    )
    _require_free_ports(addresses)
    name = default_settings.choose_member_name(args.name or "", socket.gethostname(), ())
    create_data: DataCreator | None = None
    if args.restore_from:
        from kvorum.cli.up.restore import prepare_restore

        backup_to = "" if args.backup_to == backup_setup.BACKUPS_OFF else args.backup_to
        create_data = prepare_restore(args, member_dir.path, backup_to, print_line)
    # Only now, because this creates a missing directory, which would look like an empty archive.
    backup_config = backup_setup.resolve_backup_config(member_dir, args.backup_to)
    bootstrap_cluster(
        member_dir,
        _build_member_settings(member_dir, name, addresses),
        addresses,
        create_data or partial(create_empty_data, print_line=print_line),
    )
    backup_setup.save_backup_config(member_dir, backup_config, print_line)


def _join_cluster(member_dir: MemberDir, args: argparse.Namespace) -> None:
    token = parse_join_token(_read_join_token(args))
    server = join.verify_server_identity(token, print_line)
    addresses = default_settings.choose_addresses(
        args.listen or _DEFAULT_LISTEN_ADDRESS, args.advertise, server.local_host, tls=token.has_tls
    )
    _require_free_ports(addresses)
    host = socket.gethostname()
    machine = f"{args.name or host} at {addresses.advertise_url.netloc}"
    # Nothing was changed before this line, so a wrong address or a port in use has no effects.
    discard_incomplete_bootstrap(member_dir)
    access = join.fetch_cluster_secrets(member_dir, token, server, machine, print_line=print_line)
    backup_config = backup_setup.resolve_backup_config(member_dir, args.backup_to)
    join.check_capacity(member_dir, access)
    spec = join.NewMemberSpec(
        str(addresses.peer_advertise_url), host, args.name or "", args.replace or ""
    )
    name, cluster = join.add_to_cluster(member_dir, access, spec, print_line)
    # The file may still contain the address of an earlier member on this machine.
    write_private_file(member_dir.access_file, access.format_env_file())
    settings = _build_member_settings(
        member_dir, name, addresses
    ) | default_settings.build_join_settings(cluster)
    backup_setup.stage_backup_config(member_dir, backup_config)
    write_private_file(member_dir.config_file, default_settings.render_config_file(settings))
    backup_setup.save_backup_config(member_dir, backup_config, print_line)
    write_member_certificate(member_dir, load_member_config(member_dir.config_file))


def _read_join_token(args: argparse.Namespace) -> str:
    """Return the token from --join. If that is ``-``, read it from standard input, so that neither
    other users nor the shell's history can see it."""
    return sys.stdin.readline() if args.join == "-" else str(args.join)


def _build_member_settings(
    member_dir: MemberDir, name: str, addresses: default_settings.MemberAddresses
) -> dict[str, Any]:
    os.makedirs(member_dir.path, mode=0o700, exist_ok=True)
    return default_settings.build_member_settings(member_dir, name, addresses)


def _require_free_ports(addresses: default_settings.MemberAddresses) -> None:
    for url in (addresses.listen_url, addresses.peer_listen_url):
        _require_free_port(
            url, "Stop the program that uses it, or choose another port with --listen HOST:PORT."
        )


def _require_free_port(url: URL, advice: str) -> None:
    """Raise SetupError if this machine cannot listen on this address. The member would report that,
    too, but only in its log."""
    if url.is_unix:
        return
    family = socket.AF_INET6 if ":" in url.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # The member's listeners do the same. Otherwise, connections of a member that has just
        # stopped would keep the address in use.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((url.host, url.port))
            probe.listen(1)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise SetupError(
                    f"Port {url.port} on {url.host} is already in use. {advice}"
                ) from None
            raise SetupError(
                f"Cannot listen on {url.netloc}: {(error.strerror or '').lower()}. Pass one of this"
                " machine's addresses with --listen."
            ) from None


def _run_member(member_dir: MemberDir) -> int:
    """Run the member like ``kvorum --config-file``, and return the exit code. The log is in a file,
    so a failure is also reported in the terminal."""
    log_offset = _get_file_size(member_dir.log_file)
    reports: list[MemberExitReport] = []

    def on_exit_report(report: MemberExitReport) -> None:
        reports.append(report)
        _report_failure(
            f"{failure_messages.format_exit_report(report)}\nIts log is {member_dir.log_file}"
        )

    try:
        code = start_from_args(
            ["--config-file", member_dir.config_file],
            on_exit_report,
            lambda message: _report_failure(f"Warning: {message}."),
        )
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else 1
    if reports:
        return code
    if code:
        reason = _describe_last_log_error(member_dir.log_file, log_offset)
        return _report_failure(f"The member could not start. {reason}")
    # A signal ends the process, so this is reached only after a removal. The exception is process
    # 1, which cannot end itself by a signal.
    if os.getpid() != 1:
        print_line(
            "This member was removed from its cluster and has stopped. To join again from this"
            f" machine, delete {member_dir.path}, then run: kvorum up --join TOKEN"
        )
    return code


def _get_file_size(path: str) -> int:
    return os.path.getsize(path) if os.path.exists(path) else 0


def _describe_last_log_error(path: str, offset: int) -> str:
    """Return a sentence with the last error in a log, ignoring its first ``offset`` bytes."""
    size = _get_file_size(path)
    with suppress(OSError), open(path, "rb") as file:
        # The file may have been rotated.
        file.seek(max(offset if offset <= size else 0, size - _LOG_TAIL_BYTES))
        for line in reversed(file.read().splitlines()):
            with suppress(ValueError):
                entry = json.loads(line)
                if entry["level"] in ("fatal", "error"):
                    return f"The last error in {path}: {entry['msg']}: {entry.get('error', '')}"
    return f"Its log has no error: {path}"
