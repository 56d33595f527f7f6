"""Measures how many seeds it takes to find each injected bug."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count, islice
from multiprocessing import get_context

from sim.mutations import BUGS
from sim.run import run_seed
from sim.scenario import generate_scenario


@dataclass(frozen=True, slots=True)
class InjectedBugSearchResult:
    """The result of searching for one injected bug. ``seeds`` is the number of seeds that it took
    to find the bug, or 0 if the bug was not found. ``reason`` describes the failure."""

    name: str
    seeds: int
    reason: str


def search_for_bug(name: str) -> InjectedBugSearchResult:
    """Inject a bug, and run seeds until one of them fails or the seed limit is reached. A failure
    does not count if the seed also fails without the bug, or if the patch that injects the bug no
    longer matches the code."""
    bug = BUGS[name]
    eligible_seeds = (
        seed
        for seed in count(1)
        if not bug.required_fault or getattr(generate_scenario(seed).faults, bug.required_fault)
    )
    for number, seed in enumerate(islice(eligible_seeds, bug.max_seeds), 1):
        with bug.inject():
            report = run_seed(seed)
        if report.ok:
            continue
        reason = f"seed {seed}, {_summarize_violation(report.violations[0])}"
        if any(error in report.violations[0] for error in ("AttributeError", "TypeError")):
            return InjectedBugSearchResult(name, 0, f"the patch is outdated: {reason}")
        if not run_seed(seed).ok:
            return InjectedBugSearchResult(name, 0, f"fails without the bug, too: {reason}")
        return InjectedBugSearchResult(name, number, reason)
    return InjectedBugSearchResult(name, 0, "")


def run_mutation_tests(names: Sequence[str], *, processes: int) -> int:
    """Search for the named bugs (all bugs by default) and print a table of results. Return 1 if any
    bug goes undetected."""
    unknown = [name for name in names if name not in BUGS]
    if unknown:
        print(f"no such bugs: {', '.join(unknown)}; available: {', '.join(BUGS)}", file=sys.stderr)
        return 2
    selected = names or list(BUGS)
    print(f"{'bug':28} {'seeds':>5} {'at most':>7}  found by")
    missed = 0
    with get_context("spawn").Pool(processes) as pool:
        for result in pool.imap(search_for_bug, selected):
            missed += not result.seeds
            seeds = str(result.seeds) if result.seeds else "-"
            print(f"{result.name:28} {seeds:>5} {BUGS[result.name].max_seeds:>7}  {result.reason}")
            sys.stdout.flush()
    print(f"{len(selected) - missed} of {len(selected)} found")
    return 1 if missed else 0


def _summarize_violation(violation: str) -> str:
    """Return the first line of a violation message. If the message contains a traceback, append its
    last line."""
    lines = violation.strip().splitlines()
    text = f"{lines[0]} {lines[-1]}" if "Traceback" in violation else lines[0]
    return text if len(text) <= 110 else text[:107] + "..."
