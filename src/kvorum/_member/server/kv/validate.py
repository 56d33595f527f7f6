"""Checks requests on keys before they may enter the log. The checks have the same order as in etcd,
so that a request with several mistakes gets the same error."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Final

from kvorum._common import errors
from kvorum._common.key_ranges import KeyRangeSet
from kvorum._member.server.kv.request_parser import ITEMS_PER_STEP
from kvorum._member.server.kv.request_types import (
    DeleteOp,
    EmptyOp,
    KvRequest,
    PutOp,
    RangeOp,
    Step,
    TxnElse,
    TxnEnd,
    TxnIf,
)
from kvorum._wire.pb import etcdserverpb as pb

_SORT_ORDERS: Final = frozenset(pb.RangeRequest.SortOrder.values())
_SORT_TARGETS: Final = frozenset(pb.RangeRequest.SortTarget.values())


def validate_range_request(request: RangeOp | pb.RangeRequest) -> None:
    """Raise EmptyKey or InvalidSortOption for an invalid range."""
    if not request.key:
        raise errors.EmptyKey
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise errors.InvalidSortOption


def _validate_put(request: PutOp) -> None:
    """Raise EmptyKey, ValueProvided or LeaseProvided for an invalid put."""
    if not request.key:
        raise errors.EmptyKey
    if request.ignore_value and request.value:
        raise errors.ValueProvided
    if request.ignore_lease and request.lease:
        raise errors.LeaseProvided


def _validate_delete(request: DeleteOp) -> None:
    """Raise EmptyKey for a delete without a key."""
    if not request.key:
        raise errors.EmptyKey


def validate_request(request: KvRequest, max_ops: int) -> None:
    """Check a put, delete or transaction. Raise TooManyOps, EmptyKey, DuplicateKey, or the error of
    an invalid operation.

    ``max_ops`` is ``--max-txn-ops``, the limit for each of a transaction's three lists. For nested
    transactions, the limit is reduced by the length of the longest list of the surrounding
    transaction.
    """
    if _validate_each_step(request, max_ops):
        for _ in _check_duplicate_keys(request.steps):
            pass


def validate_in_steps(request: KvRequest, max_ops: int) -> Iterator[None]:
    """Like `validate_request`, for a large transaction."""
    if _validate_each_step(request, max_ops):
        yield from _check_duplicate_keys(request.steps)


def _validate_each_step(request: KvRequest, max_ops: int) -> bool:
    """Return whether the request must also be checked for duplicate keys. That comes last, as in
    etcd: a request with two mistakes gets the other error."""
    outer_limits: list[int] = []  # the limits of the surrounding transactions
    limit = max_ops
    may_collide = False  # whether any branch has several operations, which could write the same key
    for step in request.steps:
        if isinstance(step, PutOp):
            _validate_put(step)
        elif isinstance(step, RangeOp):
            validate_range_request(step)
        elif isinstance(step, DeleteOp):
            _validate_delete(step)
        elif isinstance(step, TxnIf):
            # As in etcd, the longest list counts, not the sum.
            count = max(len(step.compares), step.longest_branch)
            if count > limit:
                raise errors.TooManyOps
            outer_limits.append(limit)
            limit -= count
            # Checking for duplicate keys is the most expensive check, and most transactions have
            # only one operation in each branch.
            may_collide = may_collide or step.longest_branch > 1
            for compare in step.compares:
                if not compare.key:
                    raise errors.EmptyKey
        elif isinstance(step, TxnEnd):
            limit = outer_limits.pop()
        elif isinstance(step, EmptyOp):
            raise errors.KeyNotFound  # etcd's response to an empty operation
    return may_collide and not _writes_distinct_keys(request.steps)


def _writes_distinct_keys(steps: list[Step]) -> bool:
    """Whether it is obvious that no put shares its key with another write, in any branch."""
    keys: set[bytes] = set()
    count, has_put, has_range = 0, False, False
    for step in steps:
        if isinstance(step, PutOp):
            keys.add(step.key)
            count, has_put = count + 1, True
        elif isinstance(step, DeleteOp):
            keys.add(step.key)
            count, has_range = count + 1, has_range or bool(step.range_end)
    return not has_put or (len(keys) == count and not has_range)


class _BranchWriteSet:
    """The keys that one branch of a transaction writes."""

    def __init__(self) -> None:
        self.puts: list[bytes] = []
        self.deletes = KeyRangeSet()
        self.nested: list[tuple[set[bytes], set[bytes], KeyRangeSet]] = []
        """For each transaction in the branch: the keys that its first branch puts, those that its
        second branch puts, and the ranges that either of them deletes."""

    def collect_puts_and_check_conflicts(self) -> Generator[None, None, set[bytes]]:
        """Return all keys that the branch puts, including nested ones, and collect everything that
        it deletes in ``deletes``. The order is the same as in etcd: the deletes of the branch
        itself, then nested transactions, then its puts.

        Raises:
            errors.DuplicateKey
        """
        seen: set[bytes] = set()
        for then_puts, else_puts, deletes in self.nested:
            for key in then_puts:
                self._add_unique_put(key, seen)
            for key in else_puts - then_puts:
                self._add_unique_put(key, seen)
            self.deletes.update(deletes)
            yield
        for key in self.puts:
            self._add_unique_put(key, seen)
        return seen

    def _add_unique_put(self, key: bytes, seen: set[bytes]) -> None:
        # Example: ``put a; delete [a, c)`` is refused, because the result would depend on the
        # order.
        if key in seen or key in self.deletes:
            raise errors.DuplicateKey
        seen.add(key)


def _check_duplicate_keys(steps: list[Step]) -> Iterator[None]:
    """Check that a transaction does not put a key twice, or both put and delete it. A transaction
    has one revision, in which a key has one value. The two branches of a nested transaction may
    write the same keys, because only one of them is executed.

    As in etcd, deletes of all keys from a given one on (``range_end`` is a single zero byte) are
    not checked.

    Raises:
        errors.DuplicateKey
    """
    # A branch around the outermost transaction, so that it is treated like a nested one.
    branch = _BranchWriteSet()
    stack: list[tuple[_BranchWriteSet, set[bytes], KeyRangeSet]] = []
    then_puts: set[bytes] = set()
    then_deletes = branch.deletes
    for position, step in enumerate(steps):
        if position and not position % ITEMS_PER_STEP:
            yield
        if isinstance(step, PutOp):
            branch.puts.append(step.key)
        elif isinstance(step, DeleteOp):
            branch.deletes.add(step.key, step.range_end or step.key + b"\0")
        elif isinstance(step, TxnIf):
            stack.append((branch, then_puts, then_deletes))
            branch = _BranchWriteSet()
        elif isinstance(step, TxnElse):
            # The first branch is complete. Its keys are kept until the second one is complete as
            # well.
            then_puts = yield from branch.collect_puts_and_check_conflicts()
            then_deletes = branch.deletes
            branch = _BranchWriteSet()
        elif isinstance(step, TxnEnd):
            else_puts = yield from branch.collect_puts_and_check_conflicts()
            if len(stack) == 1:
                break  # the outermost transaction has no siblings to conflict with
            deletes = branch.deletes
            deletes.update(then_deletes)
            inner = then_puts, else_puts, deletes
            branch, then_puts, then_deletes = stack.pop()
            branch.nested.append(inner)
