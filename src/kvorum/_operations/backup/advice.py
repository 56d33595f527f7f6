"""Tells an operator which command gets a restore going again."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from kvorum._common.shell_commands import format_command
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import (
    MAX_NAMED_IN_ERROR,
    Catalog,
    describe_cluster,
    describe_timeline,
)
from kvorum._operations.backup.lineage import ArchivedCluster
from kvorum._operations.backup.origin import Origin
from kvorum._operations.backup.protection import DEFAULT_RETENTION
from kvorum._operations.backup.signing import ANY_KEY, NO_KEY, is_public_key
from kvorum._operations.backup.timelines import Timeline


class Caller(Enum):
    """What reads the archive. Each accepts other arguments."""

    TOOL = auto()
    """``kvorumutl`` or ``kvorumctl``, which can name a cluster and a revision."""
    UP = auto()
    JOIN = auto()


def format_choose_command(
    cluster: int, timeline: str, archives: Sequence[Archive], *flags: str
) -> str:
    line = f"{cluster:x}/{timeline}" if timeline else f"{cluster:x}"
    urls = [archive.url for archive in archives]
    return format_command("kvorumctl", "backup", "choose", line, *urls, *flags)


def describe_unknown_retention(origin: Origin) -> str:
    """Return what a restore's user has to know if the retention cannot be passed on."""
    if not origin.source or origin.source in origin.restored.with_known_retention:
        return ""
    return (
        f"The archive does not say how long cluster {origin.source:x} has kept its backups, so none"
        " of them will be deleted. Without --backup-keep, new ones are kept for"
        f" {DEFAULT_RETENTION}."
    )


class Advice(NamedTuple):
    archives: Sequence[Archive]
    catalog: Catalog
    caller: Caller

    def describe_key(self, cluster: int) -> str:
        """Say how to accept the untrusted backups of a cluster."""
        if self.caller is Caller.JOIN:
            return "If they were taken with another secret, pass it in fallback_secrets"
        catalog = self.catalog
        signers = {backup.signer for backup in catalog.get_untrusted(cluster)} - {NO_KEY}
        published = catalog.get_public_keys(cluster).difference(catalog.keys)
        if not (keys := sorted(key for key in published if key.startswith(tuple(signers)))):
            return "Only if you trust everyone who can write to the archive, add --unsigned"
        keys = [*keys[:MAX_NAMED_IN_ERROR], *sorted(filter(is_public_key, catalog.keys))]
        return f"If these keys are yours and have not leaked, pass --signed-by {','.join(keys)}"

    def describe_fork(self, lines: Sequence[ArchivedCluster | Timeline]) -> str:
        lines = lines[-MAX_NAMED_IN_ERROR:]
        sentences, options = ["the archive has several lines of history"], []
        untrusted: dict[str, int] = {}
        for line in lines:
            if isinstance(line, Timeline):
                cluster, timeline, description = line.cluster, line.name, describe_timeline(line)
                is_trusted = line.data_backups[0] not in self.catalog.get_untrusted(cluster)
            else:
                cluster, timeline, description = line.id, "", describe_cluster(line)
                is_trusted = bool(line.trusted_revision)
            if is_trusted:
                options.append(f"For {description}, run `{self._format(cluster, timeline)}`")
            else:
                untrusted[description] = cluster
        if untrusted:
            names = " and ".join(untrusted)
            sentences.append(f"The backups of {names} have an unknown key, and may be forged")
            sentences.append(self.describe_key([*untrusted.values()][-1]))
        if self.catalog.is_choice_outdated:
            sentences.append("The latest choice has an unknown key")
        elif len(lines) == 1:
            sentences.append("The other one has no backups")
        if options:
            sentences.append("Otherwise, choose the line to keep" if untrusted else "Choose one")
            sentences += *options, self._explain_choice()
        if self.caller is Caller.TOOL:
            sentences.append("To read a line without choosing it, pass its name as --cluster-id")
        return ". ".join(sentences)

    def describe_cutoff(self, timeline: Timeline, revision: int) -> str:
        text = f"To give up the writes after revision {revision}"
        if self.caller is Caller.TOOL:
            return f"{text}, add --at {revision}"
        command = f"{self._format(timeline.cluster, timeline.name)} --at {revision}"
        return f"{text}, run `{command}`. {self._explain_choice()}"

    def _format(self, cluster: int, timeline: str) -> str:
        command = format_choose_command(cluster, timeline, self.archives)
        if self.caller is Caller.JOIN:
            return f"{command} --secret-file FILE"
        if keys := sorted(set(filter(is_public_key, self.catalog.keys))):
            command += f" --signed-by {','.join(keys)}"
        return f"{command} --unsigned" if ANY_KEY in self.catalog.keys else command

    def _explain_choice(self) -> str:
        secret = "FILE is a file that contains the secret. " if self.caller is Caller.JOIN else ""
        return f"{secret}Choosing deletes nothing"
