"""Creates the files of a new cluster's first member or of a joining one, or prepares a restart."""

from __future__ import annotations

import argparse
import os
import socket
from functools import partial
from typing import Any

from kvorum._cli.up import failure_messages, join
from kvorum._cli.up.bootstrap import (
    DataCreator,
    bootstrap_cluster,
    create_empty_data,
    discard_incomplete_bootstrap,
    finalize_bootstrap,
)
from kvorum._cli.up.flags import DEFAULT_LISTEN_ADDRESS, get_protection_flags
from kvorum._cli.up.output import is_stdout_journal, print_line
from kvorum._cli.up.ports import require_free_port, require_free_ports
from kvorum._common.directory_format import record_directory_format
from kvorum._common.member_env_file import DIR_ENV_VAR, DirectoryMode
from kvorum._common.password_files import read_password_line
from kvorum._common.private_files import write_private_file
from kvorum._common.stored_formats import UP_DIRECTORY
from kvorum._hosting.provisioning import backup_setup, change_address, default_settings
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.join_token import parse_join_token
from kvorum._hosting.provisioning.member_certificate import (
    load_member_config,
    write_member_certificate,
)
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.config.resolve_defaults import detect_default_host
from kvorum._wire.net.urls import WILDCARD_TO_LOOPBACK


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
            # No error, because a supervisor restarts the member with its first command.
            print_line(
                f"Ignoring the token, because {member_dir.path} already has a member. To join"
                " again, as after a restore, stop it and rename that directory first."
            )
        member_dir.create()
        _prepare_restart(member_dir, args)
        if args.backup_to or get_protection_flags(args):
            backup_setup.save_backup_config(
                member_dir, _resolve_backup_flags(member_dir, args), print_line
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
    record_directory_format(member_dir.path, UP_DIRECTORY)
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
                require_free_port(url, "This member may already be running.")
    if new != old:
        require_free_ports(new)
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
    if is_stdout_journal():
        raise SetupError(
            f"There is no member in {member_dir.path}, and a service does not create a cluster,"
            " because its disk may be missing. Run `kvorum up` in a terminal first. If the member"
            f" is in another directory, set {DIR_ENV_VAR} to that directory."
        )
    addresses = default_settings.choose_addresses(
        args.listen or DEFAULT_LISTEN_ADDRESS,
        args.advertise,
        detect_default_host(),
        tls=not args.no_tls,
    )
    require_free_ports(addresses)
    name = default_settings.choose_member_name(args.name or "", socket.gethostname(), ())
    create_data: DataCreator | None = None
    if args.restore_from:
        from kvorum._cli.up.restore import prepare_restore

        backup_to = "" if args.backup_to == backup_setup.BACKUPS_OFF else args.backup_to
        create_data = prepare_restore(args, member_dir.path, backup_to, print_line)
    # Only now, because this creates a missing directory, which would look like an empty archive.
    backup_config = _resolve_backup_flags(member_dir, args)
    if backup_config.url and not args.restore_from:
        from kvorum._cli.up.restore import require_unused_archive

        require_unused_archive(backup_config.url)
    bootstrap_cluster(
        member_dir,
        _build_member_settings(member_dir, name, addresses),
        addresses,
        create_data or partial(create_empty_data, print_line=print_line),
    )
    if create_data:
        backup_config = backup_setup.inherit_retention(member_dir, backup_config)
    backup_setup.save_backup_config(member_dir, backup_config, print_line)


def _join_cluster(member_dir: MemberDir, args: argparse.Namespace) -> None:
    token = parse_join_token(_read_join_token(args))
    server = join.verify_server_identity(token, print_line)
    addresses = default_settings.choose_addresses(
        args.listen or DEFAULT_LISTEN_ADDRESS, args.advertise, server.local_host, tls=token.has_tls
    )
    require_free_ports(addresses)
    host = socket.gethostname()
    machine = f"{args.name or host} at {addresses.advertise_url.netloc}"
    # Nothing was changed before this line, so a wrong address or a port in use has no effects.
    discard_incomplete_bootstrap(member_dir)
    access = join.fetch_cluster_secrets(member_dir, token, server, machine, print_line=print_line)
    backup_config = _resolve_backup_flags(member_dir, args)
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


def _resolve_backup_flags(
    member_dir: MemberDir, args: argparse.Namespace
) -> backup_setup.BackupSetup:
    return backup_setup.resolve_backup_config(
        member_dir, args.backup_to, get_protection_flags(args)
    )


def _read_join_token(args: argparse.Namespace) -> str:
    """Return the token from --join. If that is ``-``, read it from standard input, so that neither
    other users nor the shell's history can see it."""
    return read_password_line() if args.join == "-" else str(args.join)


def _build_member_settings(
    member_dir: MemberDir, name: str, addresses: default_settings.MemberAddresses
) -> dict[str, Any]:
    member_dir.create()
    return default_settings.build_member_settings(member_dir, name, addresses)
