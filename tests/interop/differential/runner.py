"""Run the same steps on two servers and stop at the first difference."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from harness.grpc_client import (
    COMPACT,
    HASH_KV,
    LEASE_GRANT,
    LEASE_LEASES,
    RANGE,
    RpcResult,
)
from kvorum._wire.pb import etcdserverpb as pb
from tests.interop.differential.request_generator import RequestGenerator
from tests.interop.differential.response_comparison import (
    ResponseComparator,
    diff_watch_sessions,
    get_response_type,
)
from tests.interop.differential.server_driver import ServerStepRunner
from tests.interop.differential.steps import RequestStep, StepKind, truncate_quoted_strings

STEPS_PER_CHUNK = 50
CHECKPOINT_CHUNKS = 20


@dataclass(slots=True)
class ResponseMismatchError(AssertionError):
    """A difference between the two servers, with the details needed to reproduce it."""

    position: int
    step: RequestStep | None
    old: str
    new: str

    def __str__(self) -> str:
        description = "(watches)" if self.step is None else self.step.describe()
        return (
            f"step {self.position}: {description}\n  reference: {self.old}\n  tested:    {self.new}"
        )


class DifferentialRunner:
    """Runs two servers in lockstep, one chunk of steps at a time."""

    def __init__(
        self,
        old: ServerStepRunner,
        new: ServerStepRunner,
        *,
        reference: tuple[int, int] | None = None,
        keep_going: bool = False,
    ) -> None:
        self._keep_going = keep_going
        self.old = old
        self.new = new
        self.comparator = ResponseComparator(reference)
        self.executed_steps: list[RequestStep] = []
        self.outcomes: Counter[str] = Counter()
        self.mismatches: dict[str, ResponseMismatchError] = {}
        self.event_count = 0
        self._pool = ThreadPoolExecutor(2)

    def run_generated_steps(self, generator: RequestGenerator, count: int) -> None:
        """Generate and run ``count`` steps."""
        for number in range(-(-count // STEPS_PER_CHUNK)):
            steps = generator.generate_batch(min(STEPS_PER_CHUNK, count - number * STEPS_PER_CHUNK))
            replies = self.run_steps(steps)
            if number % CHECKPOINT_CHUNKS == CHECKPOINT_CHUNKS - 1:
                self.compare_watches()
            generator.update_model(steps, replies)
            self._refresh_model(generator)
        self.compare_watches()

    def _refresh_model(self, generator: RequestGenerator) -> None:
        response = self.old.get_all_keys()
        generator.model.refresh(response.kvs, response.header.revision)

    def replay_steps(self, steps: Sequence[RequestStep]) -> None:
        for first in range(0, len(steps), STEPS_PER_CHUNK):
            self.run_steps(steps[first : first + STEPS_PER_CHUNK])
        self.compare_watches()

    def run_steps(self, steps: Sequence[RequestStep]) -> list[RpcResult]:
        """Run ``steps`` on both servers, report any mismatch, and return the reference server's
        replies."""
        first = len(self.executed_steps)
        self.executed_steps.extend(steps)
        old, new = self._pool.map(lambda target: target.run_steps(steps), (self.old, self.new))
        for number, step in enumerate(steps):
            self._count_outcome(step, old[number])
            if not self.comparator.is_equivalent(step, old[number], new[number]):
                self._report_mismatch(first + number, step, old[number], new[number])
        return old

    def _report_mismatch(
        self, position: int, step: RequestStep, old: RpcResult, new: RpcResult
    ) -> None:
        """Raise `ResponseMismatchError`.

        If ``keep_going`` is set, record the mismatch instead, unless one of the same kind has
        already been recorded.
        """
        mismatch = ResponseMismatchError(
            position, step, _format_reply(step, old), _format_reply(step, new)
        )
        if not self._keep_going or self.new.fault is not None:
            raise mismatch
        signature = f"{step.kind} {step.path} {old.code} {old.details} {new.code} {new.details}"
        self.mismatches.setdefault(signature, mismatch)

    def _count_outcome(self, step: RequestStep, reply: RpcResult) -> None:
        """Count how often each method has each outcome. The counts appear in the run's coverage
        report."""
        name = step.path.rsplit("/", 1)[-1] if step.kind is StepKind.CALL else step.kind.value
        text = reply.details.split(" (", 1)[0] if reply.code != "INTERNAL" else "unparsable"
        self.outcomes[f"{name}: {text or reply.code}"] += 1

    def compare_watches(self) -> None:
        """Wait for all pending watch events, and check that both servers sent the same events."""
        self.run_steps([RequestStep(StepKind.BARRIER)])
        pairs = zip(self.old.all_sessions, self.new.all_sessions, strict=True)
        for old, new in pairs:
            self.event_count += sum(len(record.events) for record in old.records)
            for difference in diff_watch_sessions(old, new):
                mismatch = ResponseMismatchError(
                    len(self.executed_steps), None, truncate_quoted_strings(difference), ""
                )
                if not self._keep_going:
                    raise mismatch
                self.mismatches.setdefault("watches", mismatch)

    def run_lease_expiry_steps(self) -> None:
        """Let two leases expire. There are no other writes in the meantime, so their keys are
        deleted at predictable revisions."""
        grants = [pb.LeaseGrantRequest(TTL=ttl, ID=900 + ttl) for ttl in (1, 3)]
        self.run_steps(
            [
                RequestStep(StepKind.EXPIRE, LEASE_GRANT.path, grant.SerializeToString())
                for grant in grants
            ]
        )

    def compare_state(self) -> None:
        """Compare the servers' live keys, leases and history hashes."""
        self.run_steps(
            [
                _make_call_step(RANGE, pb.RangeRequest(key=b"\0", range_end=b"\0")),
                _make_call_step(LEASE_LEASES, pb.LeaseLeasesRequest()),
                _make_call_step(HASH_KV, pb.HashKVRequest()),
            ]
        )

    def compact_all(self) -> None:
        """Compact at the current revision and wait for the compaction to finish."""
        revision = self.old.get_all_keys().header.revision
        self.run_steps(
            [_make_call_step(COMPACT, pb.CompactionRequest(revision=revision, physical=True))]
        )

    def restart_servers(self) -> None:
        list(self._pool.map(ServerStepRunner.restart, (self.old, self.new)))

    def close(self) -> None:
        self._pool.shutdown()
        self.old.close()
        self.new.close()


def _format_reply(step: RequestStep, reply: RpcResult) -> str:
    if not reply.ok:
        return f"{reply.code}: {reply.details}"
    message_type = get_response_type(step)
    if message_type is None:
        return reply.body[:500].hex()
    text = truncate_quoted_strings(str(message_type.FromString(reply.body)).replace("\n", " "))
    return text if len(text) < 6000 else text[:6000] + " ..."


def _make_call_step(rpc: object, request: object) -> RequestStep:
    return RequestStep(StepKind.CALL, rpc.path, request.SerializeToString())
