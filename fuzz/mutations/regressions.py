"""Bugs that Kvorum once had. Each mutation reverts a fix."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fuzz.mutations.registry import patch_attribute, patch_everywhere, register_mutation
from kvorum._cli.server import proxy_commands
from kvorum._common import current_process, redact, stdio, worker_processes
from kvorum._common.errors import EtcdError
from kvorum._hosting.assembly import member
from kvorum._hosting.provisioning import join_approval, join_crypto
from kvorum._member.api.origin_checks import SameOriginChecker
from kvorum._member.api.rpc import kv, unary
from kvorum._member.config import ServerConfig
from kvorum._member.mvcc.index.database_index_pairing import DatabaseIndexPairing
from kvorum._member.mvcc.index.index_subprocess import SubprocessIndexWriter
from kvorum._member.mvcc.watch.hub import WatchHub
from kvorum._member.mvcc.watch.stream import WatchStream
from kvorum._member.server.repair import serve_db
from kvorum._member.server.repair.startup import file_checks
from kvorum._member.server.task_manager import TaskManager
from kvorum._operations.backup import compression_encryption, signing
from kvorum._operations.proxy import grpc_service as proxy
from kvorum._operations.proxy import incremental_rewriter
from kvorum._operations.sidecar.insight import field_visibility
from kvorum._wire.http2.server import memory_budget
from kvorum._wire.http2.server.call_memory import CallMemory
from kvorum._wire.http2.server.http1 import Http1Connection


@register_mutation("any-index", target="files", seed=48)
def _accept_any_index() -> None:
    """Make a member accept another database's index if both databases end with the same record."""
    patch_attribute(
        DatabaseIndexPairing, "matches_index", lambda _: lambda self, index_id, write_count: True
    )
    # Small databases are fully verified at startup. Disable that check, because it would hide the
    # bug.
    patch_attribute(file_checks, "SMALL_FILE_ROWS", lambda _: -1)


@register_mutation("no-worker-timeout", target="files", seed=18)
def _wait_for_hung_workers() -> None:
    """Make a member wait forever for a hung subprocess."""
    patch_attribute(worker_processes, "_read_process_activity", lambda _: lambda pid: object())
    patch_attribute(SubprocessIndexWriter, "kill", lambda _: lambda self: None)


@register_mutation("any-signature", target="files", seed=51)
def _accept_any_backup_signature() -> None:
    """Allow a backup to be restored regardless of who signed it."""
    patch_attribute(signing, "_verify_signature", lambda _: lambda text, signature, key: True)


@register_mutation("compression-bombs", target="files", seed=111)
def _allow_compression_bombs() -> None:
    """Decompress an entire backup into memory at once."""
    patch_everywhere(compression_encryption, "iter_decompressed_chunks", _decompress_at_once)


def _decompress_at_once(path: Path) -> Iterator[bytes]:
    import zstandard

    yield zstandard.ZstdDecompressor().decompressobj().decompress(path.read_bytes())


@register_mutation("bare-lf-rejected", target="http", seed=180)
def _reject_bare_lf_health_checks() -> None:
    """Reject health check requests whose lines end in LF instead of CRLF."""
    patch_attribute(Http1Connection, "_parse_bare_lf_request", lambda _: lambda self: False)


@register_mutation("dns-rebinding", target="http", seed=216)
def _allow_dns_rebinding() -> None:
    """Trust any origin whose host name resolves to the member's address."""
    patch_attribute(
        SameOriginChecker, "is_trusted_same_origin", lambda _: SameOriginChecker.is_same_origin
    )


@register_mutation("join-secrets-unencrypted", target="secrets")
def _store_join_secrets_unencrypted() -> None:
    """Store join secrets in plaintext, exposing them in the key history."""
    patch_everywhere(
        join_crypto, "encrypt_join_response", lambda content, request, secret: json.dumps(content)
    )
    patch_everywhere(
        join_crypto, "decrypt_join_response", lambda value, private_key, secret: json.loads(value)
    )


@register_mutation("key-writers-leaked", target="secrets", seed=95)
def _leak_key_writers() -> None:
    """Let any user who can read a key also see who wrote it."""
    visibility = field_visibility.FIELD_VISIBILITY["insightpb.Writer"]
    _override_field_visibility(
        "insightpb.Writer", visibility._replace(readers=f"{visibility.readers} {visibility.root}")
    )


@register_mutation("backup-location-leaked", target="secrets", seed=30)
def _leak_backup_location() -> None:
    """Reveal the backup location to every user."""
    visibility = field_visibility.FIELD_VISIBILITY["insightpb.BackupReport"]
    _override_field_visibility(
        "insightpb.BackupReport", visibility._replace(users=f"{visibility.users} {visibility.root}")
    )


def _override_field_visibility(message: str, visibility: Any) -> None:
    patch_attribute(
        field_visibility, "FIELD_VISIBILITY", lambda fields: {**fields, message: visibility}
    )
    # Run the sidecar in-process, because a separate process would not have the mutation.
    patch_attribute(member, "can_spawn_python", lambda _: lambda: False)


@register_mutation("command-line-leaked", target="secrets", seed=11)
def _leak_command_line() -> None:
    """Make /debug/vars show the unredacted command line, including tokens and passwords."""
    patch_everywhere(redact, "redact_arguments", list)


@register_mutation("join-token-reusable", target="secrets", seed=9)
def _keep_used_join_tokens_valid() -> None:
    """Keep a join token valid after a machine has used it to join the cluster."""
    patch_everywhere(join_approval, "revoke_join_token", lambda client, user: None)


@register_mutation("raw-terminal", target="terminal", seed=61)
def _disable_terminal_escaping() -> None:
    """Make commands print keys without escaping control characters."""
    patch_everywhere(stdio, "escape_for_terminal", lambda text: _decode_text(text))
    patch_everywhere(stdio, "escape_lines_for_terminal", lambda text: text)


def _decode_text(text: str | bytes) -> str:
    return text.decode("utf-8", "replace") if isinstance(text, bytes) else text


def _disable_memory_budget() -> None:
    patch_attribute(ServerConfig, "memory_budget", lambda _: memory_budget.UNLIMITED_BYTES)


@register_mutation("no-memory-budget", target="floods", seed=800)
def _remove_global_memory_limit() -> None:
    """Remove the global memory limit, leaving only the per-connection limits."""
    _disable_memory_budget()


@register_mutation("canceled-calls-leaked", target="floods", seed=19232)
def _leak_canceled_calls() -> None:
    """Leak canceled requests through a reference cycle, bypassing the memory budget."""

    def spawn_handler(self: TaskManager, caller: Any, work: Any) -> Any:
        async def run_and_report_errors() -> None:
            try:
                await work
            except EtcdError as error:
                caller.fail(error.code, error.message)

        task = self.spawn(run_and_report_errors())
        caller.task = task
        return task

    patch_attribute(TaskManager, "spawn_request_handler", lambda _: spawn_handler)
    patch_attribute(CallMemory, "cancel", lambda _: lambda self: None)
    patch_everywhere(current_process, "collect_garbage", lambda: None)


@register_mutation("unlimited-downloads", target="peer-floods", seed=6862)
def _allow_unlimited_downloads() -> None:
    """Let any number of unauthenticated clients download the database at once."""
    patch_attribute(serve_db, "MAX_RECEIVERS", lambda _: sys.maxsize)
    _disable_memory_budget()


@register_mutation("no-batch-work-limit", target="floods", seed=23)
def _remove_batch_work_limit() -> None:
    """Let a client put any number of expensive writes into the log, ahead of everybody else's."""
    patch_everywhere(kv, "has_stored_input", lambda request: False)


@register_mutation("watches-close-at-once", target="floods", seed=7934)
def _close_watches_at_once() -> None:
    """Block the event loop by removing all of a closed stream's watches at once."""

    def discard_all(hub: WatchHub, stream: WatchStream) -> None:
        while stream.watchers:
            hub.remove_watcher(stream.watchers.popitem()[1])

    patch_attribute(WatchHub, "_remove_watcher_batch", lambda _: discard_all)


@register_mutation("uncounted-fields", target="floods", seed=515)
def _remove_field_count_limit() -> None:
    """Remove the limit on the number of fields in a request."""
    patch_everywhere(unary, "check_field_count", lambda *_: 0)


@register_mutation("proxy-rewrites-at-once", target="proxy", seed=582)
def _remove_proxy_rewrite_limits() -> None:
    """Make the proxy block its event loop while it adds the namespace to a very large request."""
    patch_everywhere(unary, "check_field_count", lambda *_: 0)
    patch_attribute(incremental_rewriter, "MAX_INLINE_MESSAGES", lambda _: sys.maxsize)
    patch_attribute(proxy, "MAX_NESTED_MESSAGES", lambda _: sys.maxsize)


@register_mutation("proxy-shares-logins", target="proxy", seed=747)
def _remove_proxy_login_limit() -> None:
    """Let the proxy forward unlimited logins, which all share a single queue on the member."""
    patch_attribute(proxy, "MAX_PASSWORD_CALLS", lambda _: sys.maxsize)


@register_mutation("proxy-without-budget", target="proxy", seed=1346)
def _disable_proxy_memory_budget() -> None:
    """Let the proxy buffer requests and responses without limit."""
    patch_attribute(
        proxy_commands, "MemoryBudget", lambda _: lambda limit: memory_budget.MemoryBudget()
    )
