"""Canceled calls in the queue of large deletes."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvorum.member.api.rpc.large_deletes import MIN_KEYS, LargeDeletes

pytestmark = pytest.mark.interpreted_only


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> LargeDeletes:
    monkeypatch.setattr(LargeDeletes, "_largest_delete", lambda *_: (MIN_KEYS, b"a", b"b"))
    return LargeDeletes(Mock(), Mock(closed=None), Mock(time=lambda: 0.0))


def submit(queue: LargeDeletes) -> Mock:
    call = Mock(done=False, cost=0, timeout=None)
    queue.submit(call, [], call.propose, 1)
    return call


def test_a_delete_behind_a_canceled_one_is_still_charged(queue: LargeDeletes) -> None:
    assert not submit(queue).charge.called
    submit(queue).done = True
    assert submit(queue).charge.called


def test_the_next_delete_waits_for_one_that_was_canceled_too_late(queue: LargeDeletes) -> None:
    first, second = submit(queue), submit(queue)
    queue._step()
    assert first.propose.called
    first.done = True
    for is_applied in False, True:
        first.cost = 0 if is_applied else 1
        queue._step()
        queue._step()
        assert second.propose.called == is_applied
