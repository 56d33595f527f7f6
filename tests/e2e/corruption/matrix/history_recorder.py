"""Records the requests and responses of the workload, until data is lost on purpose."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from harness.grpc_client import RANGE, TXN, RpcFailedError
from harness.history import History, convert_state
from kvorum.testing.history import Get, Txn
from sim import history_proto_conversion
from tests.e2e.corruption.matrix.authenticated_member import AuthenticatedMember


class HistoryRecorder:
    """Records a history of requests from multiple threads. Until recording stops, every write must
    go through this object."""

    def __init__(self) -> None:
        self._history = History()
        self._stopped_at = math.inf

    def set_initial_state(self, response: Any) -> None:
        """Set the initial state of the history from a Range response that contains all keys."""
        self._history.initial = convert_state(response)

    def stop(self) -> None:
        """Stop recording. This is called just before the operator takes a step that loses
        acknowledged writes."""
        self._stopped_at = min(self._stopped_at, time.monotonic())

    def record_call(self, name: str, call: Callable[..., Any], request: Get | Txn) -> Any:
        """Send `request` using `call`, and record the result. `call` must not retry writes."""
        rpc = RANGE if isinstance(request, Get) else TXN
        message = rpc.request.FromString(history_proto_conversion.encode_request(request)[1])
        start = time.monotonic()
        try:
            response = call(rpc, **{field.name: value for field, value in message.ListFields()})
        except RpcFailedError:
            self._history.record_unknown(name, request, start)
            raise
        self._history.record(name, request, start, response.SerializeToString())
        return response

    def check(self, nodes: Sequence[AuthenticatedMember]) -> None:
        """Check the responses. Unless recording has stopped, also check that each member can still
        send all events since the initial state."""
        initial = self._history.initial
        operations = [
            op if op.end < self._stopped_at else replace(op, result=None)
            for op in self._history.operations
            if op.start < self._stopped_at
        ]
        until = max((op.result.revision for op in operations if op.result), default=0)
        watchers = []
        if self._stopped_at == math.inf:
            watchers = [[node.read_events(initial.revision + 1, until)] for node in nodes]
        violations = History(initial, operations).find_violations(watchers, until)
        assert not violations, "\n".join(violations)
