"""Pages below /debug: variables of the process and, if enabled, profiles."""

from __future__ import annotations

import gc
import json
import resource
import sys
from typing import Any

from kvorum.common.h2.server.http import HttpHandler, HttpResponse
from kvorum.common.masking import masked_arguments
from kvorum.member.api.http.kit import only_get
from kvorum.member.api.http.metrics import system_limit
from kvorum.member.server.server import Server


def debug_routes(server: Server) -> dict[str, HttpHandler]:
    """Return the handlers by path. /debug/vars is always available, profiles only with
    --enable-pprof or at log level debug, as in etcd."""
    routes: dict[str, HttpHandler] = {"/debug/vars": only_get(lambda _: _variables(server))}
    config = server.config
    if config.enable_pprof or config.log_level == "debug":
        from kvorum.member.api.http.profiling import profile_routes

        routes |= profile_routes()
    return routes


def _variables(server: Server) -> HttpResponse:
    shown = {
        "cmdline": masked_arguments(sys.argv),
        "file_descriptor_limit": int(system_limit()),
        "memstats": _memory(),
        "raft.status": _raft(server),
    }
    # In the format of Go's expvar: one line for each variable.
    lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in shown.items()]
    body = "{\n" + ",\n".join(lines) + "\n}\n"
    kind = ("Content-Type", "application/json; charset=utf-8")
    return HttpResponse(200, body.encode(), [kind])


def _raft(server: Server) -> dict[str, Any]:
    raft = server.consensus.raft
    return {
        "id": f"{server.id:x}",
        "term": raft.term,
        "commit": raft.committed,
        "lead": f"{raft.leader:x}",
        "raftState": "StateLeader" if raft.is_leader else "StateFollower",
        "applied": server.consensus.applier.index,
    }


def _memory() -> dict[str, int]:
    """Return Python's equivalents of Go's ``memstats``, under Go's names."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    collections = [generation["collections"] for generation in gc.get_stats()]
    unit = 1 if sys.platform == "darwin" else 1024  # of ru_maxrss, in bytes
    return {"MaxResident": used.ru_maxrss * unit, "NumGC": sum(collections)}
