"""An operator's choices of encryption and retention, and the check that backups follow them."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Final

import pyrage

from kvorum.backup.object_names import BackupObject
from kvorum.backup.protection import DEFAULT_RETENTION, NOT_ENCRYPTED, ProtectionFlags
from tests.integration.backup.model_cluster import ModelCluster
from tests.integration.backup.model_operator import Operator

RETENTIONS: Final = (
    "",
    "1h",
    "1h,2monthly",
    "2d,3daily,2monthly",
    "9d,20monthly",
    DEFAULT_RETENTION,
)


class Protector:
    def __init__(self, rng: random.Random, directory: Path, operator: Operator) -> None:
        self._rng, self._operator, self._file = rng, operator, directory / "identity"
        self._keys: dict[str, pyrage.x25519.Identity] = {}

    def choose(self, cluster: ModelCluster) -> None:
        """Give a cluster new settings, as flags."""
        cluster.retention, cluster.recipient = self._rng.choice(RETENTIONS), NOT_ENCRYPTED
        if self._rng.random() < 0.5:
            key = pyrage.x25519.Identity.generate()
            cluster.recipient = str(key.to_public())
            self._keys[cluster.recipient] = key
            self._file.write_text("".join(f"{one}\n" for one in self._keys.values()))
            self._operator.identity = str(self._file)
        self.set_flags(cluster)

    def set_flags(self, cluster: ModelCluster) -> None:
        cluster.flags = ProtectionFlags(cluster.recipient, cluster.retention)

    def lose_flags(self, cluster: ModelCluster) -> None:
        cluster.flags = ProtectionFlags()

    def check_upload(self, cluster: ModelCluster, backup: BackupObject, data: bytes) -> None:
        name = backup.display_name
        if cluster.recipient == NOT_ENCRYPTED:
            # Without a flag or a signed record, a member may still encrypt, which is safe.
            assert not (backup.is_encrypted and cluster.flags.recipient), f"{name} is encrypted"
            return
        assert backup.is_encrypted, f"{name} is not encrypted"
        try:
            pyrage.decrypt(data, [self._keys[cluster.recipient]])
        except pyrage.DecryptError:
            raise AssertionError(f"{name} is encrypted for another key") from None
