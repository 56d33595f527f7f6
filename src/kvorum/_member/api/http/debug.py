"""Pages below /debug: variables of the process and, if enabled, profiles."""

from __future__ import annotations

import gc
import json
import resource
import sys
from typing import Any

from kvorum._common.redact import redact_arguments
from kvorum._member.api.http.handler_utils import require_get_method
from kvorum._member.api.http.prometheus_exposition import get_soft_rlimit
from kvorum._member.server.server import Server
from kvorum._wire.http2.server.http_messages import HttpHandler, HttpResponse


def build_debug_routes(server: Server) -> dict[str, HttpHandler]:
    """Return the handlers by path. /debug/vars is always available, profiles only with
    --enable-pprof or at log level debug, as in etcd."""
    routes: dict[str, HttpHandler] = {
        "/debug/vars": require_get_method(lambda _: _serve_debug_vars(server))
    }
    config = server.config
    if config.enable_pprof or config.log_level == "debug":
        from kvorum._member.api.http.pprof_handlers import build_pprof_routes

        routes |= build_pprof_routes()
    return routes


def _serve_debug_vars(server: Server) -> HttpResponse:
    variables = {
        "cmdline": redact_arguments(sys.argv),
        "file_descriptor_limit": int(get_soft_rlimit()),
        "memstats": _get_memory_stats(),
        "raft.status": _get_raft_status(server),
    }
    # In the format of Go's expvar: one line for each variable.
    lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in variables.items()]
    body = "{\n" + ",\n".join(lines) + "\n}\n"
    content_type = ("Content-Type", "application/json; charset=utf-8")
    return HttpResponse(200, body.encode(), [content_type])


def _get_raft_status(server: Server) -> dict[str, Any]:
    raft = server.consensus.raft
    return {
        "id": f"{server.id:x}",
        "term": raft.term,
        "commit": raft.committed,
        "lead": f"{raft.leader:x}",
        "raftState": "StateLeader" if raft.is_leader else "StateFollower",
        "applied": server.consensus.applier.index,
    }


def _get_memory_stats() -> dict[str, int]:
    """Return Python's equivalents of Go's ``memstats``, under Go's names."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    collections = [generation["collections"] for generation in gc.get_stats()]
    unit = 1 if sys.platform == "darwin" else 1024  # of ru_maxrss, in bytes
    return {"MaxResident": usage.ru_maxrss * unit, "NumGC": sum(collections)}
