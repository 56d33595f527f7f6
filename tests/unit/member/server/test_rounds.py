from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.rounds import Rounds, client_of

CLIENTS = 3


@given(st.lists(st.tuples(st.integers(1, CLIENTS), st.booleans()), min_size=50))
def test_no_client_waits_for_more_than_two_rounds(steps: list[tuple[int, bool]]) -> None:
    rounds: Rounds[tuple[int, int]] = Rounds()
    waiting: list[tuple[int, int]] = []
    passed: Counter[int] = Counter()  # how many items were taken while a client waited
    for number, (client, takes) in enumerate(steps):
        if not takes:
            rounds.put(client, (client, number))
            waiting.append((client, number))
            if rounds.count(client) == 2:
                passed[client] = 0  # it may have moved to the queue of backlogs
        elif waiting:
            client, number = rounds.take()
            assert (client, number) == next(one for one in waiting if one[0] == client)
            waiting.remove((client, number))
            passed.update({one[0] for one in waiting})
            passed[client] = 0
            assert max(passed.values()) < 2 * CLIENTS
        assert len(rounds) == len(waiting)


def test_single_items_alternate_with_backlogs() -> None:
    rounds: Rounds[str] = Rounds()
    for client in "AABBCCxyz":
        rounds.put(client, client)
    assert "".join(rounds.take() for _ in range(9)) == "xAyBzCABC"


def test_whose_turn_a_caller_takes() -> None:
    """All calls of a connection take one, by whatever protocol they came."""
    conn = object()
    assert client_of(SimpleNamespace(conn=conn, peer="a:1")) is conn
    assert client_of(SimpleNamespace(peer="a:1")) == client_of(SimpleNamespace(peer="a:1"))
    by_unix_socket, nobody = SimpleNamespace(peer=""), object()
    assert client_of(by_unix_socket) is by_unix_socket
    assert client_of(nobody) is nobody
