"""All commands that findings suggest. `tests/e2e/ui/test_suggested_commands.py` runs each of them.

A suggested command must work when it is pasted. If none is known to work, the finding describes
what to do. Other members supply the parts of a command, so they must have passed
`report_sanitizer`, and every part is quoted. Words in capitals are for the user to replace, so such
commands only appear in sentences.
"""

from __future__ import annotations

import re
from typing import Final

from kvorum._common.shell_commands import format_command, format_replace_command
from kvorum._member.config.cluster_settings import QUOTA
from kvorum._wire.pb import insightpb as pb
from kvorum.compiled_modules import get_compile_command

# Diagnosis

DOCTOR: Final = "kvorumctl doctor"
PATIENT_DOCTOR: Final = "kvorumctl doctor --command-timeout=30s"
TOP: Final = "kvorumctl top"
COMPARE_HASHES: Final = "kvorumctl endpoint hashkv --cluster"


def verify_files(path: str) -> str:
    return format_command("kvorumutl", "verify", path)


# Space and backups

DEFRAGMENT: Final = "kvorumctl defrag --cluster"
DISARM_ALARMS: Final = "kvorumctl alarm disarm"
DELETE_ANY_PREFIX: Final = "kvorumctl del --prefix PREFIX"
PAUSE_AUTOPILOT: Final = "kvorumctl autopilot pause"
RESUME_AUTOPILOT: Final = "kvorumctl autopilot resume"
LIST_BACKUPS: Final = "kvorumctl backup list"
BACK_UP_NOW: Final = "kvorumctl backup now"


def compact(revision: int) -> str:
    # Without the flag, the command returns before the space is free.
    return f"kvorumctl compaction {revision} --physical"


def set_quota(size: int) -> str:
    """``size`` is in bytes, and is rounded up."""
    unit, shift = ("GiB", 30) if size >> 30 > 1 else ("MiB", 20)
    return f"kvorumctl config set {QUOTA} {-(-size >> shift)}{unit}"


# Queues

LIST_QUEUES: Final = "kvorumctl queues"
RETRY_ANY_ITEM: Final = "kvorumctl queues NAME --retry ID"


def list_queue_items(queue: pb.Queue) -> str:
    """Return the command that lists a queue's tasks, or its figures if no shell can pass its
    name."""
    if b"\0" in queue.name + queue.prefix:
        return LIST_QUEUES
    name, prefix = (part.decode(errors="surrogateescape") for part in (queue.name, queue.prefix))
    flags = "--list", f"--prefix={prefix}"
    words = (*flags, "--", name) if name.startswith("-") else (name, *flags)
    return format_command("kvorumctl", "queues", *words)


def start_celery_worker(queue: pb.Queue) -> str:
    """This one appears in a sentence, so it only includes a plain name."""
    name = queue.name.decode() if re.fullmatch(rb"\w[\w.:/-]{0,99}", queue.name) else "NAME"
    return f"celery -A APP worker -Q {name}"


# Members

CREATE_JOIN_TOKEN: Final = "kvorumctl member token"
ADD_ANY_LEARNER: Final = "kvorumctl member add NAME --learner --peer-urls URL"
REPLACE_ANY_MEMBER: Final = "kvorumctl member replace NAME"
RECOVER: Final = "kvorumctl recover"
START_MEMBER: Final = "kvorum up"
START_AT_ANY_ADDRESS: Final = "kvorum up --advertise NEW_ADDRESS"


def promote_member(member: pb.MemberReport) -> str:
    return f"kvorumctl member promote {member.id:x}"


def remove_member(member: pb.MemberReport) -> str:
    return f"kvorumctl member remove {member.id:x}"


def replace_member(member: pb.MemberReport) -> str:
    """The command replaces a member, or prints the steps to do so."""
    return format_replace_command(member.name)


def move_leader(target_id: int) -> str:
    """The leader must be among the command's endpoints."""
    return f"kvorumctl move-leader {target_id:x}"


# Machines

SYNCHRONIZE_CLOCK: Final = "timedatectl set-ntp true"
LIST_FIREWALL_RULES: Final = "nft list ruleset || iptables-save"


def compile_server(member: pb.MemberReport) -> str:
    return get_compile_command(from_wheel=member.from_wheel)


def show_disk_usage(path: str) -> str:
    """The command shows what fills the disk that holds ``path``. Without a path, there is none."""
    find_mount_point = format_command("stat", "-Lc", "%m", path)
    return f'du -xah "$({find_mount_point})" | sort -rh | head -20' if path else ""
