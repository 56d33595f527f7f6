"""Decide how a cluster's backups are encrypted, and how long they are kept. This module does no
I/O.

Both settings belong to the line of history, because the file in which somebody has set them is
lost with the machines. So members record them in the archive, and a restore passes them on. A flag
overrides the record.

Whoever chooses the recipient can read all later backups. It therefore comes only from a flag, from
a private key that the user has given us, or from a record with a trusted signature.

Each of these records can be outdated, because the recipient may have been changed under another
signing key, in another cluster or in another archive. The latest setting from those places is the
*rival*. It may be forged, so it never decides. It can only make the recipient unknown.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from kvorum._operations.backup.lineage import Setting
from kvorum._operations.backup.object_names import BackupObject

DEFAULT_RETENTION: Final = "2d,30daily,12monthly"
NOT_ENCRYPTED: Final = "off"
"""The recipient of backups that are not encrypted."""
UNKNOWN_RECIPIENT: Final = "unknown"
"""The recipient after encrypted backups whose key nobody has confirmed. Nothing can be stored."""


class ProtectionFlags(NamedTuple):
    """What the user has set for this process. The defaults follow the records."""

    recipient: str = ""
    """An age public key, or `NOT_ENCRYPTED`."""
    retention: str | None = None
    """The rules for `parse_retention_policy`."""


def update_setting(recorded: Setting, value: str, now: float) -> Setting:
    """Return the record that gives a setting this value."""
    if recorded.number and recorded.value == value:
        return recorded
    # The number follows the clock, because earlier records may have a key that is unknown here.
    return Setting(max(recorded.number + 1, int(now * 1000)), value)


def check_against_rival(own: Setting, rival: Setting) -> Setting:
    """Return ``own``, unless somebody may have replaced it since."""
    if rival.number > own.number and rival.value != (own.value or NOT_ENCRYPTED):
        return Setting(rival.number, UNKNOWN_RECIPIENT)
    return own


def is_newest_encrypted(backups: Iterable[BackupObject]) -> bool:
    with_data = [backup for backup in backups if backup.has_data]
    newest = max(with_data, key=lambda one: one.sequence or one.time * 1000, default=None)
    return newest is not None and newest.is_encrypted


def choose_recipient(recorded: str, inherited: str, *, is_signed: bool) -> str:
    """Return the recipient for a member that has no flag. ``inherited`` is from its own origin."""
    if recorded and (is_signed or recorded == (inherited or NOT_ENCRYPTED)):
        return recorded
    return UNKNOWN_RECIPIENT


def inherit_recipient(
    recorded: Setting, readable: Sequence[str], *, is_trusted: bool, is_encrypted: bool
) -> Setting:
    """Return the recipient for a restored cluster. ``readable`` has the public keys of the identity
    that the restore was given, and ``is_encrypted`` is whether the ancestor's backups are."""
    if recorded.number and (is_trusted or recorded.value in readable):
        value = recorded.value
    elif not is_encrypted and recorded.value in ("", NOT_ENCRYPTED):
        value = NOT_ENCRYPTED
    elif len(readable) == 1 and not recorded.number:
        value = readable[0]
    else:
        value = UNKNOWN_RECIPIENT  # the identity's key may have been replaced because it has leaked
    # This outranks what a member without the origin concludes from an empty archive.
    return Setting(max(recorded.number, 1), value)
