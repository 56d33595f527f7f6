"""Adds the last words of members that have stopped to their reports."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.common.pb import insightpb as pb
from kvorum.member.ipc.lastwords import LastWords


def as_message(words: LastWords) -> pb.LastWords:
    """Convert last words. A cause that only a later release knows becomes OTHER."""
    causes = dict(pb.LastWords.Cause.items())
    return pb.LastWords(
        member=words.member,
        time=words.time,
        cause=causes.get(words.cause, pb.LastWords.OTHER),
        error=words.error,
        place=words.place,
        withdrawn=words.withdrawn,
    )


def assign_last_words(reports: Sequence[pb.MemberReport]) -> None:
    """Move the last words that any member has heard to the report of the member that sent them. The
    newest ones count, unless some member knows that their sender has run since."""
    heard = [words for report in reports for words in report.heard_words]
    newest = {one.member: one for one in sorted(heard, key=lambda one: (one.time, one.withdrawn))}
    for report in reports:
        words = newest.get(report.id)
        if words is None or words.withdrawn:
            continue
        if report.silence:
            report.last_words.CopyFrom(words)
    for report in reports:
        report.ClearField("heard_words")
