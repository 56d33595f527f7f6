"""An operator's choices of encryption and retention, and the check that backups follow them."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Final

import pyrage

from kvorum._operations.backup.object_names import BackupObject
from kvorum._operations.backup.protection import DEFAULT_RETENTION, NOT_ENCRYPTED, ProtectionFlags
from tests.integration.operations.backup.model_cluster import ModelCluster, ModelMember
from tests.integration.operations.backup.model_operator import Operator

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
            self._use_key(cluster, cluster.age_key or str(pyrage.x25519.Identity.generate()))
        self.set_flags(cluster)

    def follow_secret(self, cluster: ModelCluster) -> None:
        """With ``embed.join``, a new secret replaces the recipient."""
        if cluster.age_key and cluster.recipient != NOT_ENCRYPTED:
            self._use_key(cluster, cluster.age_key)
            if cluster.flags.recipient:
                self.set_flags(cluster)

    def _use_key(self, cluster: ModelCluster, private_key: str) -> None:
        key = pyrage.x25519.Identity.from_str(private_key)
        cluster.recipient = str(key.to_public())
        self._keys[cluster.recipient] = key
        self._file.write_text("".join(f"{one}\n" for one in self._keys.values()))
        self._operator.identity = str(self._file)

    def set_flags(self, cluster: ModelCluster) -> None:
        cluster.flags = ProtectionFlags(cluster.recipient, cluster.retention)

    def lose_flags(self, cluster: ModelCluster) -> None:
        cluster.flags = ProtectionFlags()

    def check_upload(self, member: ModelMember, backup: BackupObject, data: bytes) -> None:
        name, recipient = backup.display_name, member.config.chosen_recipient
        if recipient == NOT_ENCRYPTED:
            # In doubt, an instance of ``embed.join`` encrypts for its secret, which is safe.
            may_encrypt = member.config.model.age_key and not member.config.backup_recipient
            assert may_encrypt or not backup.is_encrypted, f"{name} is encrypted"
            if backup.is_encrypted:
                self._use_key(member.config.model, member.config.model.age_key)
            return
        assert backup.is_encrypted, f"{name} is not encrypted"
        try:
            pyrage.decrypt(data, [self._keys[recipient]])
        except pyrage.DecryptError:
            raise AssertionError(f"{name} is encrypted for another key") from None
