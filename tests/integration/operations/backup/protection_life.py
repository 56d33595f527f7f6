"""The life of an archive whose keys, secrets and recipients change all the time.

After each choice, the operator drops the flags, and only passes them again if a member asks. `Life`
checks that every upload is protected as the operator has last chosen. All restores and
recoveries have their default flags, so no token of a lock may fall, or have more than 14 digits.
"""

from __future__ import annotations

import asyncio
from typing import Final

from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.protection import NOT_ENCRYPTED
from tests.integration.operations.backup.archive_life import Life
from tests.integration.operations.backup.model_cluster import Database
from tests.integration.operations.backup.model_operator import JOIN_PREFIX, Trust

ROUNDS: Final = 4
_BACKUP_SECONDS: Final = 25
"""Enough for members that start without faults to take a full backup, or to ask for a flag."""


async def change_protection_often(life: Life) -> None:
    life.loses_objects = life.store.has_locks = False
    steps = _change_key, _return_to_key, _restore, _restore_early_state, _move_archive, _recover
    steps += (_restore_local,)
    try:
        await _start(life)
        for _ in range(ROUNDS):
            await life.cluster.stop(is_planned=True)
            if life.rng.random() < 0.4:
                life._set_secret(life.cluster)
            life.protector.choose(life.cluster)
            await _start(life)
            for step in life.rng.choices(steps, k=2):
                print(f"{life.loop.time():7.1f} {step.__name__}: {life.cluster.recipient}")
                await life.cluster.stop(is_planned=True)
                life.protector.lose_flags(life.cluster)
                known = len(life.histories)
                highest = max(history.rev for history in life.histories)
                await step(life)
                for history in life.histories[known:]:
                    assert highest < history.rev < 10**14, f"{history.rev} follows {highest}"
                await _start(life)
    finally:
        for cluster in life.clusters:
            await cluster.stop(is_planned=False)


async def _start(life: Life) -> None:
    """Wait for a backup. Only members that cannot know the recipient may ask for it."""
    cluster = life.cluster
    if not cluster.list_running():
        cluster.start()
    await asyncio.sleep(_BACKUP_SECONDS)
    if "--backup-recipient" in cluster.errors:
        assert not cluster.age_key, "an instance of embed.join asks for a flag"
        assert life.operator.identity, "a member asks, although nothing was ever encrypted"
        await life._pass_recipient()
        await asyncio.sleep(_BACKUP_SECONDS)
    cluster.database.write(b"key", life.rng.randbytes(9))
    await asyncio.sleep(_BACKUP_SECONDS)
    full = life._find_newest_full()
    assert full.is_encrypted == (cluster.recipient != NOT_ENCRYPTED), full


async def _change_key(life: Life) -> None:
    life._set_secret(life.cluster)


async def _return_to_key(life: Life) -> None:
    """Roll back to an earlier key, or lose the key."""
    cluster = life.cluster
    is_join = bool(cluster.age_key)
    earlier = [one for one in life.secrets[cluster] if one.startswith(JOIN_PREFIX) == is_join]
    if secret := life.rng.choice(earlier if is_join else [*earlier, ""]):
        life._set_secret(cluster, secret)
    else:
        cluster.key_file = None
        life.secrets[cluster].clear()


async def _move_archive(life: Life) -> None:
    life.store.objects.clear()


async def _restore(life: Life) -> None:
    secrets = tuple(life.secrets[life.cluster][-1:])
    caller = life.rng.choice([Caller.TOOL, Caller.JOIN if life.cluster.age_key else Caller.UP])
    await _start_successor(life, Trust(caller, secrets=secrets, unsigned=not secrets))


async def _restore_early_state(life: Life) -> None:
    await _start_successor(life, *_pick_early_state(life))


async def _restore_local(life: Life) -> None:
    """The store has no archive, so nothing shows later restores how far it has got."""
    trust, *flags = _pick_early_state(life)
    restored = life.operator.restore_local(trust, *flags)
    assert not isinstance(restored, str) or "lines of history" in restored, restored
    if not isinstance(restored, str):
        database = Database(restored.first_revision, restored.records, restored.auth_revision)
        life.histories.append(database)
        database.write(b"lock", b"")


def _pick_early_state(life: Life) -> tuple[Trust, str, str]:
    """Name any full backup of any cluster, and trust only the key that it has."""
    full = life.rng.choice([one for one in life._list_backups() if "/full/" in one.name])
    keys = {name.split("/")[2][:64] for name in life.store.objects if "/keys/" in name}
    trusted = tuple(key for key in keys if full.signer and key.startswith(full.signer))
    flags = f"--cluster-id={full.cluster:x}/{full.timeline}", f"--at={full.last}"
    return Trust(keys=trusted, unsigned=not trusted), *flags


async def _start_successor(life: Life, trust: Trust, *flags: str) -> None:
    restored = life.operator.restore(trust, *flags)
    if isinstance(restored, str):
        print(f"        {restored[:200]}")  # earlier steps have left several lines of history
        return
    if life.rng.random() < 0.4:
        await _move_archive(life)
    life.take_over(await life.start_successor(restored, trust))


async def _recover(life: Life) -> None:
    if life.rng.random() < 0.5:
        life._set_secret(life.cluster)
    await life.start_recovered(life.cluster.members[0], life.cluster.database)
