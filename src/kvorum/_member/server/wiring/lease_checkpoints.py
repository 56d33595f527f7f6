"""Creates what logs lease checkpoints, as chosen by the gate ``LeaseCheckpoint``."""

from __future__ import annotations

from kvorum._common.log import get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._member.lease.checkpoint_codec import CheckpointEpoch
from kvorum._member.server.components import ConsensusComponents, StateComponents
from kvorum._member.server.maintenance.lease_checkpoints import LeaseCheckpointer
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.wiring.dependencies import ServerDependencies
from kvorum._member.server.wiring.storage import should_persist_lease_checkpoints

lg = get_logger()


def make_lease_checkpointer(
    deps: ServerDependencies, state: StateComponents, consensus: ConsensusComponents
) -> LeaseCheckpointer:
    config, manifest = deps.config, deps.boot_state.manifest
    saved = manifest.data.lease_epoch
    return LeaseCheckpointer(
        state.lessor,
        consensus.proposer,
        raft=consensus.raft,
        applier=consensus.applier,
        cluster=state.cluster,
        rng=deps.rng,
        gate=config.feature_gates.get_explicit_value("LeaseCheckpoint"),
        is_persistent=lambda: should_persist_lease_checkpoints(config, state.cluster),
        # The log of a member that was forced to continue alone may lack renewals.
        is_log_complete=not config.force_new_cluster,
        last_epoch=CheckpointEpoch(*saved) if saved else None,
        save_epoch=lambda epoch: deps.events.tasks.spawn(_save_epoch(manifest, epoch)),
    )


async def _save_epoch(manifest: DataDirManifest, epoch: CheckpointEpoch) -> None:
    try:
        await run_in_thread_to_completion(manifest.update, lease_epoch=list(epoch))
    except OSError as error:
        lg.warn("cannot update the manifest, so a restart will extend leases", error=error)
