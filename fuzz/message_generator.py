"""Generates messages from protobuf descriptors. Each message is a tree of fields that can be
encoded as either protobuf or JSON."""

from __future__ import annotations

from functools import cache
from typing import Final, TypeAlias, Union, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from fuzz.boundary_values import LIST_LENGTHS, NAMES, NUMBERS
from fuzz.replayable_random_source import ReplayableRandomSource
from kvorum._common.key_ranges import get_prefix_range_end
from kvorum._wire.pb import is_repeated

FieldValue: TypeAlias = Union[int, bytes, "FieldTree"]
FieldTree: TypeAlias = list[tuple[FieldDescriptor, FieldValue]]

MAX_NESTING_DEPTH: Final = 100
MAX_REPEATED_BYTES: Final = 4 << 20
"""The limit for the copies of one list element, which is twice what a server accepts."""
ESSENTIAL_FIELDS: Final = frozenset(
    (
        *("key", "value", "name", "TTL", "ID"),
        *("type", "from", "term", "index", "commit"),  # Raft message fields
    )
)
"""Fields that most messages need in order to be meaningful."""
LEASE_TTL_SECONDS: Final = 600
"""The TTL is long enough that no lease expires during a run. An expiring lease would make the two
servers diverge."""


def generate_message(choices: ReplayableRandomSource, message_type: type[Message]) -> FieldTree:
    """Generate a plausible message. Recursive types are occasionally nested up to 100 levels
    deep."""
    descriptor = cast(Descriptor, message_type.DESCRIPTOR)
    tree = _MessageGenerator(choices).generate_tree(descriptor)
    cycle = find_recursive_field_path(descriptor)
    if cycle and choices.percent_chance(25):
        return _nest_message(tree, cycle, 1 + choices.int_below(MAX_NESTING_DEPTH))
    return tree


class _MessageGenerator:
    """Generates one message. The probability of setting a field is itself chosen at random for each
    message.

    If the probabilities were fixed, nearly every large request would include some option or
    condition that turns it into a no-op.
    """

    def __init__(self, choices: ReplayableRandomSource) -> None:
        self._choices = choices
        self._submessage_percent = choices.pick((30, 90))
        self._scalar_percent = choices.pick((30, 3))
        self._long_value_percent = 30 if choices.percent_chance(10) else 2

    def generate_tree(self, descriptor: Descriptor, depth: int = 0) -> FieldTree:
        """Generate a message. `depth` is its nesting level, starting at 0."""
        tree: FieldTree = []
        # In most cases, set only one field of each oneof. If several are set, only the last one
        # takes effect.
        chosen = {self._choices.pick(oneof.fields).name for oneof in descriptor.oneofs}
        for field in descriptor.fields:
            if self._choices.percent_chance(
                self._get_field_probability(field, depth, field.name in chosen)
            ):
                keys = [value for other, value in tree if other.name == "key"]
                tree += [(field, value) for value in self._generate_values(field, depth, keys)]
        return tree

    def _get_field_probability(self, field: FieldDescriptor, depth: int, is_chosen: bool) -> int:
        if field.full_name == "etcdserverpb.LeaseGrantRequest.ID":
            return 100  # otherwise each server would pick a different ID
        if field.containing_oneof is not None and not is_chosen:
            return 3
        if field.name in ESSENTIAL_FIELDS or (is_chosen and depth < 3):
            return 90
        if field.message_type is None and field.name != "range_end":
            return self._scalar_percent
        return self._submessage_percent if depth < 3 else 5

    def _generate_values(
        self, field: FieldDescriptor, depth: int, keys: list[FieldValue]
    ) -> list[FieldValue]:
        """Generate one value, or several for a repeated field. `keys` holds the message's key, if
        any."""
        choices = self._choices
        if field.name == "range_end" and choices.percent_chance(75):
            # Use an open-ended range or a prefix range, so that most responses are not empty.
            prefix_ends = [get_prefix_range_end(key) for key in keys if isinstance(key, bytes)]
            return [choices.pick((b"\0", *prefix_ends))]
        if not is_repeated(field):
            return [self._generate_value(field, depth)]
        count = (
            choices.pick(LIST_LENGTHS) if choices.percent_chance(5) else 1 + choices.int_below(3)
        )
        if count > 3 and choices.percent_chance(50):
            value = self._generate_value(field, depth)
            return [value] * min(count, 1 + MAX_REPEATED_BYTES // _estimate_size(value))
        return [self._generate_value(field, depth) for _ in range(count)]

    def _generate_value(self, field: FieldDescriptor, depth: int) -> FieldValue:
        """Generate a value of the field's type."""
        choices = self._choices
        if field.message_type is not None:
            return self.generate_tree(field.message_type, depth + 1)
        if field.enum_type is not None:
            return choices.int_below(len(field.enum_type.values) + 1)
        if field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
            return (
                choices.long_bytes()
                if choices.percent_chance(self._long_value_percent)
                else choices.pick(NAMES)
            )
        if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL:
            return choices.int_below(2)
        if field.name == "TTL":
            return LEASE_TTL_SECONDS
        if field.name == "ID":
            return 1 + choices.int_below(5)
        return choices.pick(NUMBERS) if choices.percent_chance(20) else 1 + choices.int_below(5)


def _estimate_size(value: FieldValue) -> int:
    if isinstance(value, list):
        return 2 + sum(_estimate_size(inner) for _, inner in value)
    return 2 + (len(value) if isinstance(value, bytes) else 0)


def _nest_message(inner: FieldTree, cycle: tuple[FieldDescriptor, ...], times: int) -> FieldTree:
    for _ in range(times):
        for field in reversed(cycle):
            inner = [(field, inner)]
    return inner


@cache
def find_recursive_field_path(descriptor: Descriptor) -> tuple[FieldDescriptor, ...]:
    """Return the chain of fields that leads from a message type back to the same type. Return () if
    the type is not recursive."""
    queue: list[tuple[tuple[FieldDescriptor, ...], Descriptor]] = [((), descriptor)]
    seen = set()
    for path, last in queue:
        for field in last.fields:
            if field.message_type is descriptor:
                return (*path, field)
            if field.message_type is not None and field.message_type not in seen:
                seen.add(field.message_type)
                queue.append(((*path, field), field.message_type))
    return ()
