"""Who can decide how backups are encrypted."""

from __future__ import annotations

import json
from itertools import product

import pytest

from kvorum._operations.backup.lineage import Ancestor, Lineage, Setting, parse_lineage
from kvorum._operations.backup.protection import (
    NOT_ENCRYPTED,
    UNKNOWN_RECIPIENT,
    choose_recipient,
    inherit_recipient,
)

OURS, SECOND, FORGED = "age1ours", "age1second", "age1forged"
RECORD_WITHOUT_SETTINGS = (
    '{"ancestors": [[10, 60, 7]], "choice": [0, [], [], 0, ["", 0, 0]], "divergences": [],'
    ' "keys": [""]}'
)


def inherit(recorded: str, *readable: str, is_trusted: bool = False) -> str:
    setting = Setting(5, recorded) if recorded else Setting()
    return inherit_recipient(setting, readable, is_trusted=is_trusted, is_encrypted=True).value


def test_restore_takes_the_recipient_from_a_signed_record_or_the_identity() -> None:
    assert inherit(SECOND, OURS, is_trusted=True) == SECOND
    assert inherit(NOT_ENCRYPTED, OURS, is_trusted=True) == NOT_ENCRYPTED
    assert inherit(SECOND, OURS, SECOND) == SECOND
    assert inherit("", OURS) == OURS
    assert inherit("", OURS, SECOND) == UNKNOWN_RECIPIENT


@pytest.mark.parametrize("forged", [FORGED, NOT_ENCRYPTED, UNKNOWN_RECIPIENT, ""])
def test_unsigned_record_cannot_redirect_or_end_encryption(forged: str) -> None:
    for readable in ([], [OURS], [OURS, SECOND]):
        assert inherit(forged, *readable) in (*readable, UNKNOWN_RECIPIENT)
    assert choose_recipient(forged, OURS, is_signed=False) == UNKNOWN_RECIPIENT
    assert choose_recipient(OURS, OURS, is_signed=False) == OURS


def test_plain_backups_need_no_flag() -> None:
    for recorded, is_trusted in product((Setting(), Setting(0, NOT_ENCRYPTED)), (False, True)):
        inherited = inherit_recipient(recorded, [OURS], is_trusted=is_trusted, is_encrypted=False)
        assert choose_recipient(inherited.value, inherited.value, is_signed=False) == NOT_ENCRYPTED


def test_first_version_of_the_record_has_unknown_settings() -> None:
    expected = Lineage((Ancestor(10, 60, 7),), keys=("",))
    assert parse_lineage(json.loads(RECORD_WITHOUT_SETTINGS)) == expected
