"""Faults that Kvorum once had. Each plant takes the fix away again."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from math import inf
from pathlib import Path
from typing import Any

from fuzz.faults.plant import fault, replace, replace_everywhere
from kvorum.commands.cli import proxies
from kvorum.commands.up import invitations, sealing
from kvorum.common import helpers, masking, process, stdio
from kvorum.common.config import ServerConfig
from kvorum.common.errors import EtcdError
from kvorum.common.h2.server import Call, budget
from kvorum.common.h2.server.http1 import Http1Connection
from kvorum.embed import member
from kvorum.member.api.origins import OwnPages
from kvorum.member.api.rpc import unary
from kvorum.member.mvcc.ownership import Ownership
from kvorum.member.mvcc.watch.hub import WatchHub
from kvorum.member.mvcc.watch.stream import WatchStream
from kvorum.member.server.consensus import raftnode
from kvorum.member.server.repair import serve_db
from kvorum.member.server.tasks import Tasks
from kvorum.proxy import messages
from kvorum.proxy import service as proxy
from kvorum.sidecar.backup import packing, signing
from kvorum.sidecar.insight import audience


@fault("any-index", door="files", seed=48)
def _any_index() -> None:
    """The index of another database is accepted if the last record is the same."""
    replace(Ownership, "covers", lambda _: lambda self, owner, writes: True)


@fault("patient-with-helpers", door="files", seed=18)
def _patient_with_helpers() -> None:
    """A member waits for its helper processes, even if they hang."""
    replace(helpers._Watch, "look", lambda _: lambda self: None)
    replace(helpers.Helper, "kill", lambda _: lambda self: None)


@fault("any-signature", door="files", seed=51)
def _any_signature() -> None:
    """A backup is restored, whoever has signed it."""
    replace(signing, "_is_signed", lambda _: lambda text, signature, key: True)


@fault("bombs", door="files", seed=111)
def _bombs() -> None:
    """A backup is unpacked in one step."""
    replace_everywhere(packing, "pieces", _in_one_piece)


def _in_one_piece(path: Path) -> Iterator[bytes]:
    import zstandard

    yield zstandard.ZstdDecompressor().decompressobj().decompress(path.read_bytes())


@fault("handwritten-checks", door="http", seed=180)
def _handwritten_checks() -> None:
    """Health checks with bare line feeds are refused."""
    replace(Http1Connection, "_parse_handwritten", lambda _: lambda self: False)


@fault("foreign-names", door="http", seed=216)
def _foreign_names() -> None:
    """A page counts as the member's own if its name resolves to the member."""
    replace(OwnPages, "has", lambda _: OwnPages.seem_to_have)


@fault("answers-to-read", door="secrets")
def _answers_to_read() -> None:
    """What a machine needs for joining stays in the history of a key, for all to read."""
    replace_everywhere(sealing, "seal", lambda content, request, secret: json.dumps(content))
    replace_everywhere(sealing, "unseal", lambda value, private_key, secret: json.loads(value))


@fault("writers-told", door="secrets", seed=95)
def _writers_told() -> None:
    """Those who may read a key also see who has written it."""
    seen = audience.FIELDS["insightpb.Writer"]
    _show("insightpb.Writer", seen._replace(readers=f"{seen.readers} {seen.root}"))


@fault("archive-told", door="secrets", seed=30)
def _archive_told() -> None:
    """Every user sees where the backups are."""
    seen = audience.FIELDS["insightpb.BackupReport"]
    _show("insightpb.BackupReport", seen._replace(users=f"{seen.users} {seen.root}"))


def _show(message: str, seen: Any) -> None:
    replace(audience, "FIELDS", lambda fields: {**fields, message: seen})
    # A sidecar in its own process would not have the fault.
    replace(member, "has_interpreter", lambda _: lambda: False)


@fault("command-line-told", door="secrets", seed=11)
def _command_line_told() -> None:
    """/debug/vars shows the command line as it was typed, with its tokens and passwords."""
    replace_everywhere(masking, "masked_arguments", list)


@fault("used-tokens", door="secrets", seed=9)
def _used_tokens() -> None:
    """A join token can still log in after a machine has joined with it."""
    replace_everywhere(invitations, "withdraw", lambda client, user: None)


@fault("raw-terminal", door="terminal", seed=61)
def _raw_terminal() -> None:
    """Commands print keys as they are, with their control characters."""
    replace_everywhere(stdio, "shown", lambda text: _text(text))
    replace_everywhere(stdio, "shown_lines", lambda text: text)


def _text(text: str | bytes) -> str:
    return text.decode("utf-8", "replace") if isinstance(text, bytes) else text


def _without_budget() -> None:
    replace(ServerConfig, "memory_budget", lambda _: budget.UNLIMITED)


@fault("no-memory-budget", door="floods", seed=800)
def _no_memory_budget() -> None:
    """Each connection is limited, but not all of them together."""
    _without_budget()


@fault("canceled-calls-stay", door="floods", seed=19232)
def _canceled_calls_stay() -> None:
    """A canceled task keeps its request in a reference cycle, and nothing counts or collects it."""

    def answer(self: Tasks, caller: Any, work: Any) -> Any:
        async def guarded() -> None:
            try:
                await work
            except EtcdError as error:
                caller.fail(error.code, error.message)

        task = self.spawn(guarded())
        caller.task = task
        return task

    replace(Tasks, "answer", lambda _: answer)
    replace(Call, "_keep_request", lambda _: lambda self: None)
    replace_everywhere(process, "collect_garbage", lambda: None)


@fault("unlimited-downloads", door="peer-floods", seed=6862)
def _unlimited_downloads() -> None:
    """Any number of strangers receive the database at the same time."""
    replace(serve_db, "MAX_RECEIVERS", lambda _: sys.maxsize)
    _without_budget()


@fault("effort-per-request", door="floods", seed=23)
def _effort_per_request() -> None:
    """The effort of each write is limited, but not that of a batch."""
    replace(Call, "charge", lambda _: lambda self, size: None)
    replace(raftnode, "APPLY_SECONDS", lambda _: inf)


@fault("watches-close-at-once", door="floods", seed=7934)
def _watches_close_at_once() -> None:
    """All watches of a closed stream are removed in one step."""

    def discard_all(hub: WatchHub, stream: WatchStream) -> None:
        while stream.watchers:
            hub.discard(stream.watchers.popitem()[1])

    replace(WatchHub, "_discard_some", lambda _: discard_all)


@fault("uncounted-fields", door="floods", seed=515)
def _uncounted_fields() -> None:
    """A request is parsed however many fields it has."""
    replace_everywhere(unary, "check_fields", lambda *_: 0)


@fault("proxy-rewrites-at-once", door="proxy", seed=582)
def _proxy_rewrites_at_once() -> None:
    """The proxy adds its namespace to any number of parts, in one step."""
    replace_everywhere(unary, "check_fields", lambda *_: 0)
    replace(messages, "FEW_PARTS", lambda _: sys.maxsize)
    replace(proxy, "MAX_REQUEST_PARTS", lambda _: sys.maxsize)


@fault("proxy-shares-logins", door="proxy", seed=747)
def _proxy_shares_logins() -> None:
    """The proxy passes on all logins at once, so they share one client's queue at the member."""
    replace(proxy, "MAX_HASHING", lambda _: sys.maxsize)


@fault("proxy-without-budget", door="proxy", seed=1346)
def _proxy_without_budget() -> None:
    """The proxy keeps any amount of requests and responses."""
    replace(proxies, "MemoryBudget", lambda _: lambda limit: budget.MemoryBudget())
