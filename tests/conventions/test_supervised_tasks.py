"""Checks that Kvorum's processes start tasks and threads through `kvorum._common.supervision`."""

from __future__ import annotations

import ast
import re

from harness.user_project import ROOT

PACKAGE = ROOT / "src" / "kvorum"
STARTER = re.compile(r"\b(create_task|ensure_future|run_coroutine_threadsafe|Task|Thread|Timer)\(")
EXEMPT = (
    "_toolkit/",
    "client/",
    "recipes/",
    "integrations/",
    "_cli/ctl/",
    "_common/supervision.py",
)
"""The client and the command-line client have no member's log to write to."""

RESULT_IS_READ = {
    "_common/thread_pool.py": 2,
    "_hosting/daemon/member_runner.py": 4,
    "_hosting/assembly/background_member.py": 4,
    "_hosting/assembly/member.py": 3,
    "_member/backend/backend.py": 1,
    "_member/backend/disk_thread.py": 1,
    "_member/peer/http_client.py": 1,
    "_member/server/repair/compare/peer_comparison.py": 1,
    "_member/server/repair/record_repair.py": 1,
    "_wire/net/dialer.py": 1,
    "_operations/proxy/call_coalescing.py": 1,
    "_operations/proxy/grpc_service.py": 1,
    "_operations/backup/client_source.py": 1,
    "_operations/backup/scheduler.py": 6,
    "_operations/backup/upload.py": 1,
    "_operations/sidecar/insight/cached_result.py": 1,
    "_operations/sidecar/insight/handlers/diagnose.py": 1,
    "_operations/sidecar/insight/handlers/member_status.py": 1,
    "_operations/sidecar/insight/peer_client.py": 2,
    "_hosting/upgrade/archives/copying.py": 1,
}
"""How many tasks or threads each file starts directly, because a caller receives their exceptions.
`asyncio.wait` alone does not count, because it raises nothing."""

CANNOT_USE_THE_LOG = {
    "_common/failpoint_http.py": 1,  # in a layer below the log
    "_common/log_sinks.py": 1,  # part of the log
    "embed/supervisor.py": 1,  # runs in the application, and uses its logging
    "_wire/http2/client/channel.py": 1,  # part of the client
    "_wire/http2/server/http_dispatcher.py": 1,  # passes its errors to an `ErrorReporter`
    "_wire/net/lookup.py": 1,  # part of the client
}


def count_direct_starts(source: str) -> int:
    if not STARTER.search(source):
        return 0  # parsing every file would take seconds
    called = (node.func for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
    names = (ast.unparse(function).rpartition(".")[2] for function in called)
    return sum(bool(STARTER.fullmatch(f"{name}(")) for name in names)


def test_tasks_and_threads_are_supervised() -> None:
    names = (path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.py"))
    found = {
        name: count
        for name in names
        if not name.startswith(EXEMPT)
        and (count := count_direct_starts((PACKAGE / name).read_text()))
    }
    assert found == RESULT_IS_READ | CANNOT_USE_THE_LOG, (
        "use kvorum._common.supervision, or update RESULT_IS_READ if a caller awaits the task"
    )
