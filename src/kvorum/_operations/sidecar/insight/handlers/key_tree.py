"""Implements the Tree RPC: the next level of the tree of keys under a prefix.

This uses only the index. After each name, it jumps directly to the next one, so a million keys
under a name cost as little as one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from kvorum._common import errors
from kvorum._common.key_ranges import get_prefix_range_end, prefix_range
from kvorum._common.types import RevKey
from kvorum._member.ipc.key_truncation import MAX_PREFIX_BYTES
from kvorum._member.mvcc.index.layered_index import LayeredIndex
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.field_visibility import AccessLevel
from kvorum._operations.sidecar.insight.handlers.base import (
    MAX_RESPONSE_BYTES,
    CooperativeTask,
    InsightHandler,
    clamp_limit,
    run_in_time_slices,
)
from kvorum._operations.sidecar.insight.handlers.space_usage import PrefixGrowthView
from kvorum._wire.pb import insightpb as pb
from kvorum._wire.pb import mvccpb

SEPARATORS: Final = (b"/", b":", b".", b"|", b"\0")
"""Characters that divide keys into levels. If a key has slashes, the others are part of its
names."""
MAX_SORTED_NAMES: Final = 1000
"""Maximum number of names that can be sorted by size or growth, which requires the sizes of all
names."""
_SAMPLE_SIZE: Final = 8
_KEYS_PER_STEP: Final = 100
"""Number of keys to examine in one step."""


class TooManyNamesToSortError(
    errors.EtcdError,
    code=errors.Code.INVALID_ARGUMENT,
    message=f"kvorum: too many keys to sort this way (limit {MAX_SORTED_NAMES});"
    " sort by name instead",
):
    """Raised when a prefix has more than `MAX_SORTED_NAMES` names, and they are not sorted by
    name."""


class KeyTreeEntry(NamedTuple):
    """A key with its current revision, or the common prefix of ``key_count`` keys."""

    name: bytes
    key_count: int
    revision: RevKey | None


def detect_key_separator(index: LayeredIndex, prefix: bytes) -> bytes:
    """Return the separator of the keys that start with ``prefix``, or an empty one if there is
    none."""
    if SEPARATORS[0] in prefix:
        return SEPARATORS[0]
    if prefix[-1:] in SEPARATORS:
        return prefix[-1:]
    keys = _sample_keys(index, prefix)
    suffixes = [key[len(prefix) : len(prefix) + MAX_PREFIX_BYTES] for key in keys]
    if any(SEPARATORS[0] in suffix for suffix in suffixes):
        return SEPARATORS[0]
    for separator in SEPARATORS[1:]:
        # One key with a dot in it does not make a tree.
        if 2 * sum(separator in suffix for suffix in suffixes) > len(suffixes):
            return separator
    return b""


def _sample_keys(index: LayeredIndex, prefix: bytes) -> list[bytes]:
    """Return some keys for each byte that can follow ``prefix``."""
    keys: list[bytes] = []
    start, _ = prefix_range(prefix)
    while batch := index.next_live_keys(start, _SAMPLE_SIZE):
        keys += [key for key, _ in batch if key.startswith(prefix)]
        last = batch[-1][0]
        if not last.startswith(prefix) or len(batch) < _SAMPLE_SIZE:
            break
        start = get_prefix_range_end(last[: len(prefix) + 1])
        if start <= last:
            break  # there is no key after these
    return keys


def iter_prefix_children(
    index: LayeredIndex, prefix: bytes, separator: bytes, after: bytes = b""
) -> Iterator[KeyTreeEntry | None]:
    """Yield the names of the next level in order, starting after ``after``. None marks a point
    where other requests can be handled."""
    # The index also has the record without a key, with which a restore raises the revision.
    start: bytes | None = prefix_range(prefix)[0]
    if after:
        # After a key, continue with the next key. After a directory, skip all keys in it.
        is_key = _find_segment_end(after, prefix, separator) != len(after)
        start = after + b"\0" if is_key else _get_prefix_end(after)
    while start is not None:
        batch = index.next_live_keys(start, _KEYS_PER_STEP)
        start = None if len(batch) < _KEYS_PER_STEP else batch[-1][0] + b"\0"
        for key, revision in batch:
            if not key.startswith(prefix):
                return
            end = _find_segment_end(key, prefix, separator)
            if not end:
                yield KeyTreeEntry(key, 1, revision)
                continue
            yield from _iter_directory_entry(index, key[:end], separator)
            start = _get_prefix_end(key[:end])
            break
        yield None


def _find_segment_end(key: bytes, prefix: bytes, separator: bytes) -> int:
    """Return where a key's name in this level ends, or 0 if the name is the whole key."""
    if not separator:
        return 0
    # A name has at least one character before its separator, so "/app/" is a name, but "/" is not.
    at_segment_start = not prefix or prefix.endswith(separator)
    return key.find(separator, len(prefix) + at_segment_start) + 1


def _get_prefix_end(name: bytes) -> bytes | None:
    """Return the first possible key after all keys that start with ``name``."""
    end = get_prefix_range_end(name)
    return end if end > name else None


def _iter_directory_entry(
    index: LayeredIndex, name: bytes, separator: bytes
) -> Iterator[KeyTreeEntry]:
    end = get_prefix_range_end(name)
    count = index.count(name, end)
    if count == 1 and separator != SEPARATORS[0]:
        # A dot in the name of a single key does not create a directory.
        ((key, revision),) = index.next_live_keys(name, 1)
        yield KeyTreeEntry(key, 1, revision)
    elif count:
        yield KeyTreeEntry(name, count, None)


class KeyTreeHandler(InsightHandler):
    """The next level of the tree under a prefix."""

    method = "Tree"
    request_type = pb.TreeRequest
    access_level = AccessLevel.READERS

    async def handle_local(self, request: pb.TreeRequest) -> pb.TreeResponse:
        # This also refreshes the store.
        await self.insight.space_scheduler.update_for_request()
        return await run_in_time_slices(self._build_response(request, self.context.files.store))

    def _build_response(
        self, request: pb.TreeRequest, store: StoreReader
    ) -> CooperativeTask[pb.TreeResponse]:
        index = store.index
        prefix, by_name = request.prefix, request.order == pb.TreeRequest.NAME
        response = pb.TreeResponse(keys=index.count(*prefix_range(prefix)))
        limit = clamp_limit(request.limit, 100)
        entries = iter_prefix_children(
            index,
            prefix,
            detect_key_separator(index, prefix),
            after=request.after if by_name else b"",
        )
        max_nodes = limit if by_name else MAX_SORTED_NAMES
        nodes: list[pb.TreeNode] = []
        budget = MAX_RESPONSE_BYTES
        for entry in entries:
            if entry is not None:
                if len(nodes) == max_nodes or budget < 0:
                    response.more = True
                    break
                nodes.append(_make_tree_node(entry, store))
                budget -= len(entry.name)
            yield
        if not by_name:
            if response.more:
                raise TooManyNamesToSortError
            self._add_sizes(nodes)
            get_weight = (
                _get_node_size if request.order == pb.TreeRequest.SIZE else _get_node_growth
            )
            nodes.sort(key=lambda node: (-get_weight(node), -node.keys, node.name))
            nodes = _get_nodes_after(nodes, request.after)
            response.more = len(nodes) > limit
        del nodes[limit:]
        # Sorting by size requires the sizes of all names. Otherwise, those on this page are enough.
        if by_name:
            self._add_sizes(nodes)
        response.nodes.extend(nodes)
        return response

    def _add_sizes(self, nodes: Sequence[pb.TreeNode]) -> None:
        """Add the sizes of prefixes, if this member has counted them accurately enough."""
        view = PrefixGrowthView(self.insight.sizes)
        directories = {
            node.name: node
            for node in nodes
            if not node.is_key and view.is_size_accurate(node.name)
        }
        for size in view.iter_prefix_sizes(directories):
            directories[size.prefix].size.CopyFrom(size)


def _make_tree_node(entry: KeyTreeEntry, store: StoreReader) -> pb.TreeNode:
    if entry.revision is None:
        return pb.TreeNode(name=entry.name, keys=entry.key_count)
    kv = mvccpb.KeyValue.FromString(store.read_record(entry.revision))
    return pb.TreeNode(
        name=entry.name, is_key=True, keys=1, version=kv.version, value_size=len(kv.value)
    )


def _get_node_size(node: pb.TreeNode) -> float:
    return node.value_size if node.is_key else node.size.live + node.size.history


def _get_node_growth(node: pb.TreeNode) -> float:
    return node.size.growth


def _get_nodes_after(nodes: list[pb.TreeNode], name: bytes) -> list[pb.TreeNode]:
    """Return the nodes after the one with this name, or all of them if there is none."""
    start = next((index for index, node in enumerate(nodes, 1) if node.name == name), 0)
    return nodes[start:]
