"""The dimensions of the matrix, and a small set of runs that covers every pair of their values."""

from __future__ import annotations

import random
from itertools import combinations, product
from typing import Final, NamedTuple

from kvorum.member.backend import Bucket, totals

PAGE_DAMAGE: Final = ("flipped-bit", "zeroed-page", "older-page")
FILE_DAMAGE: Final = ("missing", "empty", "truncated", "older-file")
FILES: Final = ("wal", "snap", "database", "index", "manifest", "applied")
TABLES: Final = (*map(str, Bucket), totals.TABLE)


class Run(NamedTuple):
    """One combination. ``origin`` is how the damaged member's directory came to be; for a learner,
    which can only have joined, it may be that of the cluster."""

    origin: str
    damage: str
    target: str
    role: str
    others: str
    killed: str

    def __str__(self) -> str:
        return ",".join(self)


VALUES: Final = (
    ("new", "joined", "learner", "snapshot", "archive", "forced", "etcd", "up", "purged"),
    (*PAGE_DAMAGE, *FILE_DAMAGE, "older-directory"),
    (*FILES, *TABLES, "directory"),
    ("leader", "follower", "learner", "single"),
    ("healthy", "one-down", "frozen", "damaged", "etcd", "none"),
    ("nobody", "victim", "helper"),
)


def is_possible(run: Run) -> bool:
    is_single = run.role == "single"
    return (
        (run.damage == "older-directory") == (run.target == "directory")
        and (run.target not in TABLES or run.damage in PAGE_DAMAGE)
        and is_single == (run.others == "none")
        and not (is_single and run.killed == "helper")
    )


def pairs(run: Run) -> set[tuple[tuple[int, str], tuple[int, str]]]:
    return set(combinations(enumerate(run), 2))


def possible_runs() -> list[Run]:
    return list(filter(is_possible, map(Run._make, product(*VALUES))))


def pairwise(seed: int) -> list[Run]:
    """Return runs that contain every possible pair. Each seed gives other runs."""
    rng = random.Random(seed)
    candidates = [(run, pairs(run)) for run in possible_runs()]
    missing = set().union(*(covered for _, covered in candidates))
    chosen = []
    while missing:
        wanted = rng.choice(sorted(missing))
        fitting = [one for one in candidates if wanted in one[1]]
        rng.shuffle(fitting)
        run, covered = max(fitting, key=lambda one: len(one[1] & missing))
        chosen.append(run)
        missing -= covered
    return chosen
