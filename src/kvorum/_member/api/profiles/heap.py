"""Estimate the memory used by objects of each type.

Python's garbage collector tracks all objects that can refer to others. A sample of them is
measured, together with the untracked objects that they refer to, such as bytes and numbers. The
totals are extrapolated from this sample.
"""

from __future__ import annotations

import gc
import sys
import time
from itertools import islice
from typing import Any, Final

from kvorum._member.api.profiles.profile_data import Profile, StackFrame

MAX_SAMPLED_OBJECTS: Final = 200_000
"""Maximum number of objects to measure. This takes half a second of CPU time."""
MAX_SAMPLED_REFERENTS: Final = 1_000
"""Maximum number of referents to measure for each object."""
BATCH_SIZE: Final = 500
BATCH_DELAY_SECONDS: Final = 0.001
"""Seconds to sleep after each batch of objects, so that other threads can run."""


def record_heap_profile() -> Profile:
    """Record a profile of the current memory use. Call this in a separate thread."""
    profile = Profile("inuse_objects", "inuse_space", "bytes")
    started_at = time.perf_counter()
    objects: list[Any] = []
    for generation in range(3):
        objects += gc.get_objects(generation)
    step = len(objects) // MAX_SAMPLED_OBJECTS + 1
    sample = islice(objects, 0, None, step)
    totals: dict[type, list[float]] = {}
    while batch := list(islice(sample, BATCH_SIZE)):
        for obj in batch:
            _measure_object(obj, totals)
        time.sleep(BATCH_DELAY_SECONDS)
    for object_type, (count, size) in totals.items():
        profile.add(_type_to_stack(object_type), round(count * step), round(size * step))
    profile.seconds = time.perf_counter() - started_at
    profile.comments = _build_profile_comments(len(objects), step)
    return profile


def _measure_object(obj: Any, totals: dict[type, list[float]], share: float = 1.0) -> None:
    """Count an object, and the untracked objects that it refers to. If several objects refer to the
    same one, each is charged an equal share."""
    values = totals.setdefault(type(obj), [0.0, 0.0])
    values[0] += share
    values[1] += share * sys.getsizeof(obj, 0)
    referents = gc.get_referents(obj)
    step = len(referents) // MAX_SAMPLED_REFERENTS + 1
    for referent in islice(referents, 0, None, step):
        if not gc.is_tracked(referent):
            # Three references are from this function: the list, ``referent``, and the argument.
            referrers = max(1, sys.getrefcount(referent) - 3)
            _measure_object(referent, totals, share * step / referrers)


def _type_to_stack(object_type: type) -> tuple[StackFrame, ...]:
    return StackFrame(object_type.__module__), StackFrame(
        f"{object_type.__module__}.{object_type.__qualname__}"
    )


def _build_profile_comments(object_count: int, step: int) -> list[str]:
    comments = []
    if step > 1:
        comments.append(f"Estimated from one in {step} of {object_count:,} objects.")
    frozen = gc.get_freeze_count()
    if frozen:
        comments.append(
            f"{frozen:,} objects that were created while the member started, such as the index of"
            " existing keys, are not included."
        )
    comments.append("The database file is mapped into memory, and is not included.")
    return comments
