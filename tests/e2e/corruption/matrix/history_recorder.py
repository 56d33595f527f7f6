"""Records the requests and responses of the workload, and checks that they are linearizable."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from kvorum.testing.history import Get, Operation, Txn
from kvorum.testing.kv_model import KeyspaceState
from sim import history_proto_conversion
from tests.harness.grpc_client import RANGE, TXN, RpcFailedError
from tests.harness.porcupine import RecordedHistory, check_with_both_checkers


class HistoryRecorder:
    """Records a history of requests from multiple threads. Until recording stops, every write must
    go through this object."""

    def __init__(self) -> None:
        self._initial = KeyspaceState()
        self._operations: list[Operation] = []
        self._stopped_at = math.inf

    def set_initial_state(self, response: Any) -> None:
        """Set the initial state of the history from a Range response that contains all keys."""
        pairs = {kv.key: history_proto_conversion.convert_key_value(kv) for kv in response.kvs}
        self._initial = KeyspaceState(response.header.revision, pairs)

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
            if isinstance(request, Txn):  # a failed write may still take effect
                self._operations.append(Operation(name, request, start))
            raise
        end = time.monotonic()
        result = history_proto_conversion.decode_response(request, response.SerializeToString())
        self._operations.append(Operation(name, request, start, end, result))
        return response

    def check_linearizability(self) -> None:
        operations = [
            op if op.end < self._stopped_at else replace(op, result=None)
            for op in self._operations
            if op.start < self._stopped_at
        ]
        result = check_with_both_checkers(RecordedHistory(operations, self._initial))
        assert result.ok, result.explanation
