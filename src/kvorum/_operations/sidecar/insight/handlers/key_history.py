"""Implements the Versions RPC: the versions of one key, and who wrote them."""

from __future__ import annotations

from kvorum._common.types import RevKey
from kvorum._member.mvcc.revision import is_tombstone, main_revision
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.field_visibility import AccessLevel
from kvorum._operations.sidecar.insight.handlers.base import (
    MAX_RESPONSE_BYTES,
    CooperativeTask,
    InsightHandler,
    clamp_limit,
    run_in_time_slices,
)
from kvorum._operations.sidecar.insight.handlers.revision_authors import fill_in_revision_authors
from kvorum._wire.pb import insightpb as pb
from kvorum._wire.pb import mvccpb


class KeyHistoryHandler(InsightHandler):
    """The history of a key. If the values are too large, only the newest are in the response. To
    read the others, use Range at the version's revision."""

    method = "Versions"
    request_type = pb.VersionsRequest
    access_level = AccessLevel.READERS

    async def handle(self, request: pb.VersionsRequest) -> pb.VersionsResponse:
        response = await self.handle_local(request)
        await fill_in_revision_authors(
            self.insight, [version.writer for version in response.versions]
        )
        return response

    async def handle_local(self, request: pb.VersionsRequest) -> pb.VersionsResponse:
        store = await self.context.files.refresh()
        # Each version contains the key.
        limit = min(
            clamp_limit(request.limit, 20), 1 + MAX_RESPONSE_BYTES // (len(request.key) or 1)
        )
        # A compaction during the search may delete what it has found.
        compacted = None
        while compacted != store.compact_rev:
            compacted = store.compact_rev
            revisions = await run_in_time_slices(_find_revisions(request, store, limit + 1))
        response = pb.VersionsResponse(more=len(revisions) > limit, compacted=max(0, compacted))
        budget = MAX_RESPONSE_BYTES
        for revision in revisions[:limit]:
            version = _load_key_version(request.key, revision, store)
            budget -= version.value_size
            if budget < 0:
                version.kv.ClearField("value")
            response.versions.append(version)
        return response


def _find_revisions(
    request: pb.VersionsRequest, store: StoreReader, limit: int
) -> CooperativeTask[list[RevKey]]:
    """Return the requested revisions of a key, the newest first, including deletions."""
    skipped = _get_current_version(request.key, store) - request.version if request.version else 0
    # Under the empty key, the index has the record of a restore.
    if skipped < 0 or request.version < 0 or not request.key:
        return []
    found: list[RevKey] = []
    revisions = store.index.iter_key_revisions(request.key, store.compact_rev)
    for position, revision in enumerate(revisions):
        is_too_new = 0 < request.revision < main_revision(revision)
        if position >= skipped and not is_too_new:
            found.append(revision)
            if len(found) == limit:
                break
        yield
    return found


def _get_current_version(key: bytes, store: StoreReader) -> int:
    """Return the version of a key, or 0 if it does not exist."""
    revision = store.index.current_revision(key)
    return 0 if revision is None else _load_key_version(key, revision, store).kv.version


def _load_key_version(key: bytes, revision: RevKey, store: StoreReader) -> pb.KeyVersion:
    main = main_revision(revision)
    writer = pb.Writer(revision=main)
    if is_tombstone(revision):
        deleted = mvccpb.KeyValue(key=key, mod_revision=main)
        return pb.KeyVersion(kv=deleted, deleted=True, writer=writer)
    kv = mvccpb.KeyValue.FromString(store.read_record(revision))
    return pb.KeyVersion(kv=kv, value_size=len(kv.value), writer=writer)
