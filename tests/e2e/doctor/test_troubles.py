"""Thirty kinds of trouble on real members: is ``doctor`` right, and does its advice help?

Each trouble is caused on a cluster that has been through the earlier ones. Clients measure the
truth while ``doctor`` runs on every machine. Then its commands are run as they are printed, until
the cluster is whole again.

By default, only `FEW` run. With ``--long``, all thirty do, and the times are checked, too,
so the machine should be idle. To choose troubles, set ``TROUBLES=full_disk,flood``. The table is
printed (``-s``), and written to ``build/troubles.md``.
"""

from __future__ import annotations

import os
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from math import inf
from pathlib import Path
from time import monotonic
from typing import Final

import pytest

from tests.e2e.doctor.clusters import Cluster, FlagsCluster, UpCluster
from tests.e2e.doctor.curing import Operator
from tests.e2e.doctor.examination import Record, examine
from tests.e2e.doctor.kinds import TROUBLES, Stage, Trouble
from tests.e2e.doctor.machines import why_not
from tests.e2e.doctor.witness import Witness, load
from tests.harness.need import need
from tests.harness.project import ROOT

FEW: Final = ("dead_follower", "lost_majority", "frozen_follower", "wrong_clock", "broken_pair")
SECONDS: Final = 3.0
"""The longest that ``doctor`` may take."""
SLOW: Final = {"clock_hours_behind": 10.0, "cut_off_follower": 4.0}
"""The same for troubles in which the first login on the affected machine gets no response."""
MAY_MISS: Final = 2
"""In how many of all thirty troubles the culprit may be wrong. A flood that begins soon after a
restart looks like a steady workload."""
TABLE: Final = ROOT / "build" / "troubles.md"


def go_through(trouble: Trouble, cluster: Cluster) -> Record:
    """Cause a trouble, have it diagnosed, and cure it."""
    record, began = Record(), monotonic()
    try:
        with ExitStack() as after:
            stage = Stage(cluster, after)
            for work in load(cluster) if trouble.under_load else ():
                after.callback(work.close)
            harm = trouble.cause(stage)
            with closing(Witness(cluster)) as witness:
                examine(cluster, harm, witness, record)
            Operator(cluster, harm, record.cure).cure()
    except Exception:  # the other troubles still belong in the table
        record.uncured = traceback.format_exc(limit=-2) + cluster.logs()
    record.total = monotonic() - began
    return record


def one_after_another(troubles: list[Trouble], folder: Path) -> dict[Trouble, Record]:
    """Use one cluster for all troubles, unless one of them leaves it broken."""
    records: dict[Trouble, Record] = {}
    while left := [one for one in troubles if one not in records]:
        with closing(left[0].cluster(folder / left[0].name)) as cluster:
            cluster.found()
            for trouble in left:
                records[trouble] = go_through(trouble, cluster)
                print(trouble.name, *complaints(records[trouble]) or ["ok"], sep=": ")
                if records[trouble].uncured:
                    break
    return records


def table(records: dict[Trouble, Record]) -> str:
    head = ["trouble", "cluster", "writes", "verdict", "doctor, s", "culprit after, s", "cure", "s"]
    rows = [head, ["---"] * len(head)]
    for trouble, record in records.items():
        kind = "up, TLS" if trouble.cluster is UpCluster else "flags"
        rows.append(
            [
                str(trouble.cause.__doc__),
                f"{kind}, load" if trouble.under_load else kind,
                "work" if record.truth else "fail",
                f"FALSE: {record.verdict}" if record.false else record.verdict,
                f"{record.seconds:.1f}",
                "MISSED" if record.named_after is None else f"{record.named_after:.0f}",
                "; ".join([*record.cure, *["NOT CURED"] * bool(record.uncured)]),
                f"{record.total:.0f}",
            ]
        )
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def complaints(record: Record, *, seconds: float = inf, strict: bool = True) -> list[str]:
    found = [f"false verdict {one}" for one in record.false]
    found += [f"wrong culprit {one}" for one in record.missed if strict]
    if record.uncured:
        found.append(f"not cured: {record.uncured}")
    if record.seconds > seconds:
        found.append(f"doctor took {record.seconds:.1f} s")
    return found


def test_there_are_thirty_kinds() -> None:
    assert len({one.name for one in TROUBLES}) == len(TROUBLES) == 30
    assert sum(one.cluster is UpCluster for one in TROUBLES) == 15
    assert sum(one.under_load for one in TROUBLES) == 5


def test_doctor_is_right_and_its_advice_helps(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    need(not why_not(), why_not())
    is_long = pytestconfig.getoption("long")
    by_name = {one.name: one for one in TROUBLES}
    named = os.environ.get("TROUBLES", "").replace(",", " ").split()
    chosen = [by_name[name] for name in named or (by_name if is_long else FEW)]
    groups = [[one for one in chosen if one.cluster is kind] for kind in (UpCluster, FlagsCluster)]
    with ThreadPoolExecutor() as threads:
        first, second = threads.map(lambda group: one_after_another(group, tmp_path), groups)
    records = first | second
    TABLE.parent.mkdir(exist_ok=True)
    TABLE.write_text(table(records))
    print(f"\n{table(records)}")
    missed = sum(bool(record.missed) for record in records.values())
    strict = len(records) < len(TROUBLES) or missed > MAY_MISS
    wrong = [
        f"{trouble.name}: {complaint}"
        for trouble, record in records.items()
        for complaint in complaints(
            record, seconds=SLOW.get(trouble.name, SECONDS) if is_long else inf, strict=strict
        )
    ]
    if wrong:
        pytest.fail("\n".join(wrong), pytrace=False)
