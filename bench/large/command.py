"""The options of ``--large`` and ``--cold``, and the loop that runs their steps."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from bench.large.dataset import MAX_VALUE_BYTES
from bench.large.machine import find_device, has_cgroups
from bench.large.steps import STEPS, Step
from bench.large.store import Store, StoreSettings
from bench.round_metrics import METRICS, RoundMetrics
from bench.runner import EXPECTED_ERRORS, ProgressLogger, WorkloadResult
from bench.server_process import ServerExecutable

DEFAULT_GIGABYTES: Final = {"large": 8.0, "cold": 4.0}
DEFAULT_MEMORY_MIB: Final = {"large": None, "cold": 512}
INCIDENTS: Final = ("lost", "failed", "elections", "expired_leases", "oom_kills")
"""Metrics that must be zero for Kvorum."""


def add_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("large stores")
    add_mode = group.add_mutually_exclusive_group().add_argument
    for mode, text in (
        ("large", "fill, restart and maintain one member with a large store"),
        ("cold", "three members with little memory and throttled reads; requires root"),
    ):
        add_mode(f"--{mode}", dest="store_mode", action="store_const", const=mode, help=text)
    add = group.add_argument
    add("--gigabytes", type=float, help="data to write (8; 4 for --cold)")
    add("--value-bytes", type=int, help="size of every value (300 bytes to 1 MB)")
    add("--memory-mib", type=int, help="memory limit per member, or 0 for none (512 for --cold)")
    add("--keep", action="store_true", help="keep the store in --data-root for later runs")


def build_settings(
    options: argparse.Namespace, selected: Sequence[Step], root: Path
) -> StoreSettings:
    """Return the settings, or exit if this machine cannot apply the limits."""
    mode = options.store_mode
    memory_mib = DEFAULT_MEMORY_MIB[mode] if options.memory_mib is None else options.memory_mib
    if (memory_mib or mode == "cold") and not has_cgroups():
        raise SystemExit("--cold and --memory-mib require root and cgroup v1 (memory and blkio).")
    if mode == "cold" and not find_device(root).exists():
        raise SystemExit(f"Cannot throttle reads in {root}. Pass a --data-root on a block device.")
    if not 0 <= (options.value_bytes or 0) <= MAX_VALUE_BYTES:
        raise SystemExit(f"--value-bytes must be between 1 and {MAX_VALUE_BYTES}.")
    return StoreSettings(
        mode=mode,
        gigabytes=options.gigabytes or DEFAULT_GIGABYTES[mode],
        value_bytes=options.value_bytes,
        memory_mib=memory_mib,
        steps=tuple(step.name for step in STEPS[mode] if step.is_required or step in selected),
        rounds=options.rounds or 1,
        quick=options.quick,
        keep=options.keep,
    )


def run_steps(
    programs: Sequence[ServerExecutable], root: Path, settings: StoreSettings, log: ProgressLogger
) -> list[WorkloadResult]:
    """Run the selected steps on one server at a time."""
    steps = [step for step in STEPS[settings.mode] if step.name in settings.steps]
    results = [WorkloadResult(step.name, step.title) for step in steps]
    for program in list(programs) * settings.rounds:
        with closing(Store(program, root, settings)) as store:
            for step, result in zip(steps, results, strict=True):
                if step.needs_kvorum and not store.is_kvorum:
                    continue
                if not _run_step(step, store, result, log) and not _can_continue(step, store):
                    break
    return results


def _can_continue(failed_step: Step, store: Store) -> bool:
    return not failed_step.is_required and all(member.is_running() for member in store.members)


def _run_step(step: Step, store: Store, result: WorkloadResult, log: ProgressLogger) -> bool:
    """Run a step, and record and print its figures. Return whether it ran to the end."""
    label, problem = store.program.label, ""
    sample: RoundMetrics = {}
    try:
        if store.leader.is_running():
            store.wait_until_stable()
        step.run(store, sample)
    except EXPECTED_ERRORS as error:
        problem = result.errors[label] = str(error) or repr(error)
    result.samples.setdefault(label, []).append(sample)
    log(f"{step.name}: {label}: {_format_sample(sample)}")
    if problem:
        log(f"{step.name}: {label} FAILED: {problem}")
    if problem or (label == "kvorum" and _has_incident(sample)):
        log(store.format_log_tails())
    return not problem


def _format_sample(sample: RoundMetrics) -> str:
    specs = ((name, spec) for name, spec in METRICS.items() if name in sample)
    return "  ".join(f"{name}={sample[name]:.{spec.digits}f}" for name, spec in specs)


def _has_incident(sample: RoundMetrics) -> bool:
    return any(sample.get(name) for name in INCIDENTS)


def has_failed(result: WorkloadResult) -> bool:
    """Return whether a step could not finish, or Kvorum had an incident. etcd may have them."""
    return bool(result.errors) or any(map(_has_incident, result.samples.get("kvorum", [])))
