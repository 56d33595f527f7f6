"""Removes from a report what a forger could use to choose the operator's next command.

Any program on a member's port can write its report. So a report only contributes facts of a known
form, from which `advice` builds commands. A command line is never one of them: even if it is
quoted, its flags could turn security off.
"""

from __future__ import annotations

import re
from typing import Final

from kvorum.common.pb import insightpb as pb

_UNIT: Final = re.compile(r"(?=.*(kvorum|etcd))\w[\w@.-]{0,200}", re.ASCII)
_CONTAINER: Final = re.compile(r"[0-9a-f]{12}")
_DNS_NAME: Final = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")
_NAMES: Final = {
    pb.Launch.SYSTEMD: _UNIT,
    pb.Launch.SYSTEMD_USER: _UNIT,
    pb.Launch.DOCKER: _CONTAINER,
    pb.Launch.PODMAN: _CONTAINER,
    pb.Launch.KUBERNETES: _UNIT,
}
_PATH: Final = re.compile(r"/[^`]{0,1000}")
_PLACE: Final = re.compile(r"[^`-][^`]{0,1000}")
_COMMAND: Final = re.compile(r"`[^`]*`?")


def is_plain(name: str) -> bool:
    """Whether a name can be neither a flag nor a command in a sentence."""
    return not name.startswith("-") and "`" not in name


def validated_launch(launch: pb.Launch, member: str) -> pb.Launch:
    """Return the facts in a launch that may be used for the member with this name."""
    found = pb.Launch(member=member, has_tokens=launch.has_tokens)
    if _PATH.fullmatch(launch.data_dir) and launch.data_dir.isprintable():
        found.data_dir = launch.data_dir
    is_valid = launch.by in _NAMES and _NAMES[launch.by].fullmatch(launch.name)
    if launch.by == pb.Launch.TERMINAL:
        found.by, found.pid = launch.by, launch.pid
    elif launch.by == pb.Launch.KUBERNETES:
        # The advice may be to delete the pod and its volume, so it must be this member's.
        is_own = member and f"-{launch.name}".endswith(f"-{member}")
        if is_valid and is_own and _DNS_NAME.fullmatch(launch.namespace or "default"):
            found.by, found.name, found.namespace = launch.by, launch.name, launch.namespace
    elif is_valid:
        found.by, found.name = launch.by, launch.name
    return found


def validate(report: pb.MemberReport) -> pb.MemberReport:
    """Validate a report that has come from another process, in place, and return it."""
    for named, field in ((report, "name"), (report.launch, "member")):
        if not is_plain(getattr(named, field)):
            setattr(named, field, f"{report.id:x}")
    if report.launch.ByteSize():
        # A member that has yet to join again has no name in the cluster, only its ID.
        is_named = report.name not in ("", f"{report.id:x}")
        name = report.name if is_named else report.launch.member
        report.launch.CopyFrom(validated_launch(report.launch, name))
    own_words = [report.last_words] if report.HasField("last_words") else []
    for words in (*own_words, *report.heard_words):
        words.error = _COMMAND.sub("the command in its log", words.error)
        if not _PLACE.fullmatch(words.place):
            words.place = ""
    return report
