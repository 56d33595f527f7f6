"""Artificial bugs that Kvorum never had. They are modeled on real bugs that clients have
exploited."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from fuzz.mutations.registry import patch_attribute, register_mutation
from kvorum._member.api.gateway import incremental_decode, responses
from kvorum._member.api.gateway.websocket import WebSocketReader
from kvorum._member.mvcc.store import Store
from kvorum._member.server.apply.state_machine import StateMachine
from kvorum._member.server.authn.password_hashing import PasswordHasher
from kvorum._member.server.consensus import proposer
from kvorum._member.server.consensus.message_filter import RaftMessageValidator
from kvorum._member.server.kv import txn


@register_mutation("json-decode-crash", target="json")
def _crash_on_unknown_json_field() -> None:
    """Raise an unexpected exception if a request has an unknown field."""

    def wrap_original(fill: Any) -> Any:
        def buggy_fill(message: Any, value: Any) -> None:
            if isinstance(value, tuple):
                for name, _ in value:
                    if name == "unknown":
                        raise LookupError(name)
            fill(message, value)

        return buggy_fill

    patch_attribute(incremental_decode, "fill_message", wrap_original)


@register_mutation("json-encode-crash", target="json")
def _crash_on_non_ascii_key() -> None:
    """Make JSON encoding fail for responses that contain a non-ASCII key."""

    def wrap_original(to_json: Any) -> Any:
        def buggy_to_json(message: Any) -> Any:
            for kv in getattr(message, "kvs", ()):
                kv.key.decode("ascii")
            return to_json(message)

        return buggy_to_json

    patch_attribute(responses, "message_to_json", wrap_original)


@register_mutation("apply-crash", target="grpc")
def _crash_on_inverted_range_delete() -> None:
    """Crash every member when a client deletes a range that ends before it starts."""

    def wrap_original(delete_range: Any) -> Any:
        def buggy_delete_range(self: StateMachine, request: Any) -> Any:
            (delete,) = request.steps
            assert not b"\0" < delete.range_end < delete.key, "an inverted range"
            return delete_range(self, request)

        return buggy_delete_range

    patch_attribute(StateMachine, "_apply_delete_range", wrap_original)


@register_mutation("unparsable-log-entry", target="log")
def _propose_unparsable_entry() -> None:
    """Copy a client's raw bytes into the Raft log, even if some members cannot parse them."""

    def wrap_original(encode: Any) -> Any:
        def buggy_encode(kind: str, message: bytes, *rest: Any) -> Any:
            if kind == "lease_grant":
                message += b"\x78" + b"\xff" * 9 + b"\x7f"
            return encode(kind, message, *rest)

        return buggy_encode

    patch_attribute(proposer, "encode_request", wrap_original)


@register_mutation("event-loop-blocked", target="grpc", seed=717)
def _block_loop_on_large_put() -> None:
    """Block the event loop by scanning large values byte by byte."""

    def wrap_original(put: Any) -> Any:
        def slow_put(self: StateMachine, request: Any) -> Any:
            if len(request.encoded) > 50_000:
                sum(byte for byte in request.encoded * 300)
            return put(self, request)

        return slow_put

    patch_attribute(StateMachine, "_apply_put", wrap_original)


@register_mutation("logins-on-the-loop", target="frames")
def _hash_passwords_on_event_loop() -> None:
    """Check passwords on the event loop, which blocks other clients."""

    async def run_on_event_loop(
        self: PasswordHasher, work: Callable[[], Any], client: object
    ) -> Any:
        # The fuzzer uses a bcrypt cost of 4 for speed. Simulate the default of 10, which takes 64
        # times as long.
        for _ in range(63):
            work()
        return work()

    patch_attribute(PasswordHasher, "_run_in_thread", lambda run: run_on_event_loop)


@register_mutation("wrong-compare-result", target="grpc")
def _match_any_version_of_missing_key() -> None:
    """Make a comparison between a missing key's version and any nonzero number succeed."""

    def wrap_original(holds: Any) -> Any:
        def buggy_compare(snapshot: Any, compare: Any) -> Any:
            exists = compare.range_end or snapshot.find_entry(compare.key)
            return (not compare.target and compare.number and not exists) or holds(
                snapshot, compare
            )

        return buggy_compare

    patch_attribute(txn, "evaluate_at_once", wrap_original)


@register_mutation("members-differ", target="log")
def _corrupt_empty_values() -> None:
    """Store an empty value as a NUL byte, so that the member silently diverges from etcd."""

    def wrap_original(put: Any) -> Any:
        def buggy_put(self: Store, key: bytes, value: bytes, lease: Any) -> Any:
            return put(self, key, value or b"\0", lease)

        return buggy_put

    patch_attribute(Store, "put", wrap_original)


@register_mutation("forged-message", target="peers", seed=233)
def _accept_forged_raft_messages() -> None:
    """Accept Raft messages from any sender without validating them."""
    patch_attribute(RaftMessageValidator, "accept", lambda _: lambda self, message: True)


@register_mutation("websocket-fragment-crash", target="websocket")
def _crash_on_fragmented_message() -> None:
    """Crash the member when it receives a fragmented WebSocket message."""

    def wrap_original(add_fragment: Any) -> Any:
        def buggy_add(self: WebSocketReader, opcode: int, payload: bytes, is_last: bool) -> None:
            if opcode == 0 and is_last:
                raise MemoryError
            add_fragment(self, opcode, payload, is_last)

        return buggy_add

    patch_attribute(WebSocketReader, "_add_fragment", wrap_original)
