"""A listing offers only the moments that a restore can deliver."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from kvorum.commands.tools.ctl.backups import lines
from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.backup.archive import _reason
from kvorum.sidecar.backup.contents import contents_of
from kvorum.sidecar.backup.errors import FailedTest, NotCovered
from kvorum.sidecar.backup.keeping import KeepRules, superfluous
from kvorum.sidecar.backup.listing import look
from kvorum.sidecar.backup.loading import BackupLoader
from kvorum.sidecar.backup.names import BackupKind
from kvorum.sidecar.backup.reading import hash_of, note_damage
from kvorum.sidecar.backup.timelines import Timeline, timelines
from tests.integration.sidecar.backup.histories import BEGAN, History
from tests.integration.sidecar.backup.kept import Kept

HISTORY = History(12)
FULL, CHANGES = BackupKind.FULL, BackupKind.CHANGES


def damaged(folder: Path, *objects: tuple[BackupKind, int]) -> Kept:
    """Return a tested archive with full backups at 10 and 40, and changes up to 20, 30, ... 60."""
    kept = Kept(folder)
    kept.save(HISTORY, (10, 40), 10)
    for kind, number in objects:
        path = kept.objects(kind)[number]
        path.write_bytes(path.read_bytes()[::-1])
    timeline = timeline_of(kept)
    with pytest.raises(FailedTest) as failure:
        asyncio.run(hash_of(BackupLoader(kept.archive, kept.work), timeline, timeline.last, 0))
    asyncio.run(note_damage(kept.archive, timeline, failure.value))
    return kept


def timeline_of(kept: Kept) -> Timeline:
    [timeline] = timelines(asyncio.run(kept.listed()))
    return timeline


def described(kept: Kept) -> pb.BackupTimeline:
    [found] = contents_of(asyncio.run(look(kept.archive)), time.time())
    return found


@pytest.mark.parametrize(
    ("objects", "first", "last"),
    [([(FULL, 1)], 10, 60), ([(CHANGES, 4)], 10, 50), ([(FULL, 1), (CHANGES, 1)], 10, 20)],
)
def test_what_is_offered_can_be_restored(
    tmp_path: Path, objects: list[tuple[BackupKind, int]], first: int, last: int
) -> None:
    kept = damaged(tmp_path, *objects)
    found = described(kept)
    assert (found.begun, found.ended) == (1000 * (BEGAN + first), 1000 * (BEGAN + last))
    assert (found.last, found.broken) == (last, last < HISTORY.last)
    assert [full.damaged for full in found.fulls] == [(FULL, 1) in objects, False]
    assert kept.state(last) == (last, HISTORY.states[last])
    with pytest.raises(NotCovered):
        kept.state(last + 1)


def test_nothing_is_offered_without_an_intact_full_backup(tmp_path: Path) -> None:
    found = described(damaged(tmp_path, (FULL, 0), (FULL, 1)))
    text = "\n".join(lines(pb.BackupsResponse(timelines=[found])))
    assert "any moment" not in text
    assert text.count("DAMAGED") == 2


def test_a_damaged_backup_does_not_displace_an_intact_one(tmp_path: Path) -> None:
    timeline = timeline_of(damaged(tmp_path, (FULL, 1)))
    assert superfluous([timeline], KeepRules(5, ()), BEGAN + 60) == []
    assert timeline.fulls[0] in superfluous(
        [timeline._replace(notes=())], KeepRules(5, ()), BEGAN + 60
    )


def test_credentials_that_a_store_repeats_are_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIAEXAMPLE")
    error = OSError("<Message>The key AKIAEXAMPLE is unknown</Message>")
    assert _reason(error) == "The key (hidden) is unknown"
