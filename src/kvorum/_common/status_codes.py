"""The part of `kvorum._common.errors` that clients need. They start faster without its classes."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

MEMORY_BUDGET_EXHAUSTED_MESSAGE: Final = (
    "kvorum: the server's memory for requests is used up; try again later, or raise"
    " --memory-budget-bytes"
)


class Code(IntEnum):
    """gRPC status codes, with their numbers in the protocol."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16
