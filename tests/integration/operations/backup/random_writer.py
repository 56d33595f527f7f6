"""A client that makes random writes, and a check that the writes can be restored from an
archive."""

from __future__ import annotations

from harness.compressible_values import make_compressible_value
from harness.embedded_member import MemberClient
from harness.grpc_client import DELETE_RANGE, LEASE_REVOKE
from harness.random_seeds import make_rng
from kvorum._wire.pb import mvccpb
from tests.integration.operations.backup.archive_fixture import ArchiveFixture


class RandomWriter:
    """Makes random puts and deletes, and records the expected state at each revision."""

    def __init__(self) -> None:
        self.states: dict[int, dict[bytes, bytes]] = {}
        self._rng = make_rng()
        self._state: dict[bytes, bytes] = {}
        self._lease_by_key: dict[bytes, int] = {}

    @property
    def last_revision(self) -> int:
        return max(self.states)

    async def write(self, client: MemberClient, count: int, lease: int = 0) -> None:
        """Make ``count`` changes. The last one is a put, so that the lease has at least one key.
        Otherwise, revoking it would not create a revision."""
        for remaining in reversed(range(count)):
            key = b"k%d" % self._rng.randrange(9)
            if remaining and key in self._state and self._rng.random() < 0.3:
                response = await client.call(DELETE_RANGE, key=key)
                revision = response.header.revision
                del self._state[key]
            else:
                size = 3000 if self._rng.random() < 0.1 else 12  # large values are compressed
                self._state[key] = make_compressible_value(self._rng.getrandbits(32), size)
                revision = await client.put(key, self._state[key], lease=lease)
                self._lease_by_key[key] = lease
            self.states[revision] = dict(self._state)

    async def revoke_lease(self, client: MemberClient, lease: int) -> None:
        response = await client.call(LEASE_REVOKE, ID=lease)
        self._state = {
            key: value for key, value in self._state.items() if self._lease_by_key[key] != lease
        }
        self.states[response.header.revision] = dict(self._state)


async def assert_revisions_restorable(
    storage: ArchiveFixture, writer: RandomWriter, *revisions: int
) -> None:
    for revision in revisions:
        restored_revision, records, *_ = await storage.restore(str(revision))
        values = {key: mvccpb.KeyValue.FromString(record).value for key, record in records.items()}
        assert (restored_revision, values) == (revision, writer.states[revision])
