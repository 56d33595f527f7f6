"""A client that writes at random, and a look whether an archive has what it saw."""

from __future__ import annotations

from kvorum.common.pb import mvccpb
from tests.harness.embedded import Client
from tests.harness.rpc import DELETE_RANGE, LEASE_REVOKE
from tests.harness.seeds import new_random
from tests.integration.sidecar.backup.kept import Kept


class Writer:
    """Writes at random, and remembers what the keys were at each revision."""

    def __init__(self) -> None:
        self.seen: dict[int, dict[bytes, bytes]] = {}
        self._chance = new_random()
        self._state: dict[bytes, bytes] = {}
        self._held: dict[bytes, int] = {}

    @property
    def last(self) -> int:
        return max(self.seen)

    async def write(self, client: Client, count: int, lease: int = 0) -> None:
        for _ in range(count):
            key = b"k%d" % self._chance.randrange(9)
            if key in self._state and self._chance.random() < 0.3:
                answer = await client.call(DELETE_RANGE, key=key)
                revision = answer.header.revision
                del self._state[key]
            else:
                self._state[key] = self._chance.randbytes(9)
                revision = await client.put(key, self._state[key], lease=lease)
                self._held[key] = lease
            self.seen[revision] = dict(self._state)

    async def revoke(self, client: Client, lease: int) -> None:
        answer = await client.call(LEASE_REVOKE, ID=lease)
        self._state = {key: at for key, at in self._state.items() if self._held[key] != lease}
        self.seen[answer.header.revision] = dict(self._state)


async def check(kept: Kept, writer: Writer, *revisions: int) -> None:
    for revision in revisions:
        found, records, *_ = await kept.found(str(revision))
        values = {key: mvccpb.KeyValue.FromString(one).value for key, one in records.items()}
        assert (found, values) == (revision, writer.seen[revision])
