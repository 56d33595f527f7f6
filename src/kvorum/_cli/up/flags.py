"""The flags of ``kvorum up``."""

from __future__ import annotations

import argparse
import os
from typing import Final

from kvorum._common.member_env_file import DIR_ENV_VAR
from kvorum._hosting.provisioning import backup_setup
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import SYSTEM_DIR
from kvorum._member.config.server_config import all_settings

DEFAULT_LISTEN_ADDRESS: Final = "0.0.0.0:2379"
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
    *backup_setup.PROTECTION_SETTINGS,
)
_DESCRIPTION: Final = """\
Start a member with secure defaults: TLS, authentication, a quota, and automatic compaction. The
first run creates a new cluster, or joins an existing one if you pass --join. Later runs start the
same member again; with --listen or --advertise, they move it to another address. Its settings are
in kvorum.yaml, which you can edit. With --instances, the same command runs on every machine
instead, and the machines form and maintain the cluster by themselves.
"""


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
        f" {DEFAULT_LISTEN_ADDRESS})",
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
    for flag, metavar, text in (
        ("--backup-recipient", "KEY", 'encrypt backups for this age public key, or "off"'),
        ("--backup-keep", "RULES", "which backups to keep, such as 7d,8weekly; empty for all"),
    ):
        default = "the setting of this member, or of the cluster that it joins or restores"
        parser.add_argument(
            flag, metavar=metavar, default=None, help=f"{text} (default: {default})"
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
    add(
        "--encrypt-backups",
        action=argparse.BooleanOptionalAction,
        default=None,
        help="with --instances: encrypt backups with a key from the secret, or stop encrypting them"
        " (default: the choice that the archive has recorded)",
    )


def get_protection_flags(args: argparse.Namespace) -> dict[str, str]:
    """Return the backup settings that flags have set, besides the archive."""
    values = {name: vars(args)[name.replace("-", "_")] for name in backup_setup.PROTECTION_SETTINGS}
    return {name: value for name, value in values.items() if value is not None}


def parse_arguments(argv: list[str]) -> argparse.Namespace:
    parser = build_parser()
    args = parser.parse_args(argv)
    has_instances = args.instances is not None
    for flag in _NOT_WITH_INSTANCES if has_instances else _ONLY_WITH_INSTANCES:
        if getattr(args, flag.replace("-", "_")) or flag in get_protection_flags(args):
            parser.error(
                f"--{flag} cannot be used with{'' if has_instances else 'out'} --instances"
            )
    if args.encrypt_backups is not None and not has_instances:
        parser.error("--encrypt-backups cannot be used without --instances: use --backup-recipient")
    if args.encrypt_backups and not args.backup_to:
        parser.error("--encrypt-backups has no effect without --backup-to")
    if args.backup_recipient == "":  # probably from a variable that is not set
        parser.error('--backup-recipient must be a public key, or "off"')
    if not has_instances:
        if "KVORUM_ROOT_PASSWORD" in os.environ:
            parser.error("KVORUM_ROOT_PASSWORD cannot be used without --instances")
        args.backup_to, args.restore_from = args.backup_to or "", args.restore_from or ""
    return args


def refuse_setting_variables(prefix: str = "ETCD_") -> None:
    """The member would ignore them, and so run without the backups or checks that they ask for."""
    names = {f"ETCD_{setting.name.upper().replace('-', '_')}" for setting in all_settings()}
    names.remove("ETCD_DATA_DIR")  # the container image sets it for plain members
    if found := sorted(name for name in names if name.startswith(prefix) and os.environ.get(name)):
        raise SetupError(
            f"{found[0]} has no effect on `kvorum up`. Unset it, and use a flag or the"
            " configuration file instead."
        )
