"""Encode profiles for ``go tool pprof`` and for profile collectors.

The format is described in profile.proto of github.com/google/pprof. All strings are in one table,
and other fields refer to them by index.
"""

from __future__ import annotations

import gzip
import time
from collections import defaultdict
from itertools import count

from kvorum._member.api.profiles.profile_data import Profile, StackFrame
from kvorum._wire.pb.varint import encode_varint
from kvorum._wire.pb.wire_encoding import encode_delimited, encode_int64_field


def encode_pprof(profile: Profile) -> bytes:
    """Return the encoded message, compressed as the format requires."""
    # Strings and functions are numbered in order of appearance. The empty string must have the
    # index 0.
    strings: dict[str, int] = defaultdict(count(1).__next__, {"": 0})
    frames: dict[StackFrame, int] = defaultdict(count(1).__next__)
    parts = [
        encode_delimited(1, _encode_value_type(strings, profile.count_name, "count")),
        encode_delimited(1, _encode_value_type(strings, profile.amount_name, profile.unit)),
    ]
    # The format requires the innermost call first. Locations are numbered from 1, because 0 means
    # none.
    for stack, values in profile.stacks.items():
        location_ids = b"".join(encode_varint(frames[frame]) for frame in reversed(stack))
        amounts = b"".join(map(encode_varint, values))
        parts.append(
            encode_delimited(2, encode_delimited(1, location_ids) + encode_delimited(2, amounts))
        )
    for frame, number in frames.items():
        parts += _encode_function_location(strings, frame, number)
    if profile.period:
        parts.append(
            encode_delimited(11, _encode_value_type(strings, profile.amount_name, profile.unit))
        )
        parts.append(encode_int64_field(12, profile.period))
    parts += [encode_int64_field(13, strings[comment]) for comment in profile.comments]
    parts += [encode_delimited(6, str(text).encode("utf-8", "replace")) for text in strings]
    duration_ns = int(profile.seconds * 1e9)
    parts += [
        encode_int64_field(9, time.time_ns() - duration_ns),
        encode_int64_field(10, duration_ns),
    ]
    return gzip.compress(b"".join(parts), 1)


def _encode_value_type(strings: dict[str, int], kind: str, unit: str) -> bytes:
    return encode_int64_field(1, strings[kind]) + encode_int64_field(2, strings[unit])


def _encode_function_location(
    strings: dict[str, int], frame: StackFrame, number: int
) -> list[bytes]:
    """Encode a function, and its start as the only known location in it."""
    name = strings[frame.name]
    function = (
        encode_int64_field(1, number),
        encode_int64_field(2, name),
        encode_int64_field(3, name),
        encode_int64_field(4, strings[frame.file]),
        encode_int64_field(5, frame.line),
    )
    line = encode_int64_field(1, number) + encode_int64_field(2, frame.line)
    return [
        encode_delimited(5, b"".join(function)),
        encode_delimited(4, encode_int64_field(1, number) + encode_delimited(4, line)),
    ]
