"""Defines the dimensions of the matrix, and selects a small set of cases that gives pairwise
coverage."""

from __future__ import annotations

import random
from itertools import combinations, product
from typing import Final, NamedTuple

from kvorum._member.backend import Bucket, bucket_checksums

PAGE_CORRUPTIONS: Final = ("flipped-bit", "zeroed-page", "older-page")
FILE_CORRUPTIONS: Final = ("missing", "empty", "truncated", "older-file")
TARGET_FILES: Final = ("wal", "snap", "database", "index", "manifest")
TARGET_TABLES: Final = (*map(str, Bucket), bucket_checksums.TABLE_NAME)


class CorruptionCase(NamedTuple):
    """One combination of test conditions.

    ``origin`` specifies how the victim's data directory was created. If the victim is a learner,
    its directory is always created by joining a cluster, so ``origin`` can instead specify how that
    cluster was created.
    """

    origin: str
    corruption: str
    target: str
    role: str
    others: str
    killed: str

    def __str__(self) -> str:
        return ",".join(self)


DIMENSIONS: Final = (
    ("new", "joined", "learner", "snapshot", "archive", "forced", "etcd", "up", "purged"),
    (*PAGE_CORRUPTIONS, *FILE_CORRUPTIONS, "older-directory"),
    (*TARGET_FILES, *TARGET_TABLES, "directory"),
    ("leader", "follower", "learner", "single"),
    ("healthy", "one-down", "frozen", "damaged", "etcd", "none"),
    ("nobody", "victim", "helper"),
)


def is_valid_case(case: CorruptionCase) -> bool:
    is_single = case.role == "single"
    return (
        (case.corruption == "older-directory") == (case.target == "directory")
        and (case.target not in TARGET_TABLES or case.corruption in PAGE_CORRUPTIONS)
        and is_single == (case.others == "none")
        and not (is_single and case.killed == "helper")
    )


def get_value_pairs(case: CorruptionCase) -> set[tuple[tuple[int, str], tuple[int, str]]]:
    return set(combinations(enumerate(case), 2))


def list_valid_cases() -> list[CorruptionCase]:
    return list(filter(is_valid_case, map(CorruptionCase._make, product(*DIMENSIONS))))


def select_pairwise_cases(seed: int) -> list[CorruptionCase]:
    """Return a set of valid cases that gives pairwise coverage. The selection depends on the
    seed."""
    rng = random.Random(seed)
    candidates = [(case, get_value_pairs(case)) for case in list_valid_cases()]
    missing = set().union(*(covered for _, covered in candidates))
    chosen = []
    while missing:
        pair = rng.choice(sorted(missing))
        matching = [candidate for candidate in candidates if pair in candidate[1]]
        rng.shuffle(matching)
        case, covered = max(matching, key=lambda candidate: len(candidate[1] & missing))
        chosen.append(case)
        missing -= covered
    return chosen
