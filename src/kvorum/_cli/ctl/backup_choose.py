"""``backup choose``, which decides between lines of history. It needs no running cluster."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Sequence
from pathlib import Path

from kvorum._cli.ctl.connection import require_args
from kvorum._cli.ctl.printer import write_stdout
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.backup_archives import (
    load_secrets,
    parse_keys,
    parse_line,
    translate_backup_errors,
)
from kvorum._cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum._common.member_env_file import DIR_ENV_VAR
from kvorum._hosting.provisioning.backup_credentials import export_backup_credentials
from kvorum._hosting.provisioning.member_dir import MemberDir, find_local_member_dir
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import (
    describe_cluster,
    describe_timeline,
    list_public_keys,
    make_choice,
    read_catalog,
    store_choice,
)
from kvorum._operations.backup.signing import NO_KEY, SigningKey


def run_backup_choose(invocation: Invocation) -> int:
    require_args(invocation, 2, 3, "backup choose requires a cluster ID, and one or two archives")
    line, *urls = invocation.args
    (cluster, timeline), revision = parse_line(line), invocation["at"]
    if revision and not timeline:
        raise CommandError("--at requires a timeline, as in CLUSTER/TIMELINE", EXIT_BAD_ARGS)
    if (member_dir := find_local_member_dir(os.environ)).has_member:
        export_backup_credentials(member_dir)
    with translate_backup_errors():
        archives, keys = [Archive(url) for url in urls], parse_keys(invocation)
        signers = _load_signers(invocation, archives, cluster, member_dir)
        keys += [signer.public_key if signer else NO_KEY for signer in signers]
        catalog = asyncio.run(read_catalog(archives, keys))
        choice = make_choice(catalog, cluster, timeline, revision)
        # The first archive may belong to a cluster that this one was cloned from.
        asyncio.run(store_choice(archives[-1], cluster, choice, signers))
    write_stdout(f"Chose cluster {line}. Nothing was deleted.\n")
    if revision:
        write_stdout(f"Restores now end at revision {revision}, until the cluster backs up more.\n")
    timelines = catalog.get_timelines(cluster, with_untrusted=True)
    abandoned = [describe_cluster(one) for one in catalog.clusters if one.id in choice.clusters]
    abandoned += [describe_timeline(one) for one in timelines if one.name in choice.timelines]
    for other in abandoned:
        write_stdout(f"Restores now ignore {other}. If it is running, stop it.\n")
    if _needs_new_key(invocation):
        write_stdout(
            f"The choice is signed with a new key, so restore with: --signed-by {','.join(keys)}\n"
        )
    return 0


def _needs_new_key(invocation: Invocation) -> bool:
    """Whether the private keys were lost with the machines. A new one counts once the operator
    passes it to a restore, whose cluster then repeats the choice with its own key."""
    others = "secret-file", "signing-key", "unsigned"
    return bool(invocation["signed-by"]) and not any(invocation[flag] for flag in others)


def _load_signers(
    invocation: Invocation, archives: Sequence[Archive], cluster: int, member_dir: MemberDir
) -> Sequence[SigningKey | None]:
    signers = load_secrets(invocation)
    if len(signers) > len(invocation["secret-file"].split(",")):
        # A file can stand for several secrets. Do not add keys to the archive that nobody uses.
        published = asyncio.run(list_public_keys(archives))
        signers = [one for one in signers if one.public_key in published] or signers
    if invocation["signing-key"]:
        signers.append(SigningKey.load(Path(invocation["signing-key"])))
    if _needs_new_key(invocation):
        signers.append(SigningKey.from_secret(secrets.token_hex(32)))
    if signers:
        return signers
    if invocation["unsigned"] or not asyncio.run(list_public_keys(archives, cluster)):
        return [None]
    if not os.path.exists(member_dir.signing_key_file):
        raise CommandError(
            f"a choice must be signed: set {DIR_ENV_VAR} to a member's directory, or pass one of"
            " --secret-file, --signing-key, --signed-by",
            EXIT_BAD_ARGS,
        )
    return [SigningKey.load(Path(member_dir.signing_key_file))]
