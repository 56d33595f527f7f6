"""Compare the wall time of kvorumctl and kvorumutl with etcd's tools: ``python -m bench.commands``.

Both tools use the same member of Kvorum and the same snapshot, and write their output to a file.

Users run an installed wheel. A checkout starts a few milliseconds later, because it checks whether
its compiled modules are up to date. To measure a wheel, pass its ``kvorum`` with ``--kvorum``.
"""

from __future__ import annotations

import argparse
import random
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from bench import report
from bench.__main__ import create_data_root, find_kvorum_program, print_progress
from bench.loadgen.grpc_client import TXN, GrpcClient
from bench.process_usage import wait_until_idle
from bench.runner import WorkloadResult, get_server_order
from bench.server_process import MemberProcess, ServerExecutable
from harness.etcd37_build import ensure_etcd37_binaries
from kvorum._wire.pb import etcdserverpb as pb

LABELS: Final = ("etcd", "kvorum")
TXN_BYTES: Final = 1 << 20
TXN_OPS: Final = 128
"""A transaction that fills the store stays below the server's default limits."""
SMALL_ROUNDS_FACTOR: Final = 5
"""Short commands vary more, and further rounds cost little."""

Tools = Mapping[str, Mapping[str, Path]]
"""The paths of the tools ``ctl`` and ``utl``, by label."""


class Store(NamedTuple):
    """The keys of a member, and the command lines to measure on them."""

    name: str
    key_count: int
    value_bytes: int
    commands: Sequence[str]
    has_binary_keys: bool = False
    rounds_factor: int = 1


SMALL_COMMANDS: Final = tuple(
    f"ctl {command}{output}"
    for command in (
        *("put key value", "get key", "del missing", "get --prefix keys/"),
        *("endpoint health", "member list", "lease grant 600"),
    )
    for output in ("", " -w json")
)
LARGE_COMMANDS: Final = (
    *(
        f"ctl get --prefix keys/{flags}"
        for flags in ("", " -w json", " -w fields", " -w protobuf", " --hex", " --keys-only")
    ),
    "ctl snapshot save snapshot.db",  # the commands below read this file
    "utl snapshot status snapshot.db",
    "utl snapshot restore snapshot.db --data-dir restored",
)
STORES: Final = (
    Store("small", 10, 100, SMALL_COMMANDS, rounds_factor=SMALL_ROUNDS_FACTOR),
    Store("many-keys", 100_000, 100, LARGE_COMMANDS),
    Store("binary-keys", 20_000, 3000, LARGE_COMMANDS, has_binary_keys=True),
    Store("large-values", 200, 250_000, LARGE_COMMANDS),
)


def generate_puts(store: Store) -> Iterator[pb.RequestOp]:
    """Values are binary if the keys are, and hexadecimal text otherwise."""
    generator = random.Random(0)
    for number in range(store.key_count):
        if store.has_binary_keys:
            name, value = generator.randbytes(16), generator.randbytes(store.value_bytes)
        else:
            name = b"%09d" % number
            value = generator.randbytes(store.value_bytes // 2).hex().encode()
        yield pb.RequestOp(request_put=pb.PutRequest(key=b"keys/" + name, value=value))


def fill_store(member: MemberProcess, store: Store) -> None:
    puts = list(generate_puts(store))
    step = min(TXN_OPS, TXN_BYTES // store.value_bytes)
    with closing(GrpcClient(member.port)) as client:
        for start in range(0, len(puts), step):
            client.call(TXN, pb.TxnRequest(success=puts[start : start + step]), pb.TxnResponse)
    wait_until_idle(member.pids)


def time_command(tools: Mapping[str, Path], command: str, member: MemberProcess) -> float:
    """Return the wall time in milliseconds. Exit if the command fails."""
    tool, *arguments = command.split()
    if tool == "ctl":
        arguments += [f"--endpoints=127.0.0.1:{member.port}", "--command-timeout=60s"]
    shutil.rmtree(member.root / "restored", ignore_errors=True)
    with (member.root / "output").open("wb") as output:
        started_at = time.perf_counter()
        result = subprocess.run(
            [tools[tool], *arguments], stdout=output, stderr=subprocess.PIPE, cwd=member.root
        )
        seconds = time.perf_counter() - started_at
    if result.returncode:
        raise SystemExit(f"{tools[tool]} failed: {result.stderr.decode(errors='replace')}")
    return seconds * 1000


def measure_store(
    store: Store, tools: Tools, member: MemberProcess, rounds: int
) -> Iterator[WorkloadResult]:
    title = f"{store.key_count:,} values of {store.value_bytes:,} bytes"
    for command in store.commands:
        result = WorkloadResult(f"{store.name}: {command.partition(' ')[2]}", title)
        for number in range(rounds * store.rounds_factor):
            for label in (LABELS[index] for index in get_server_order(number)):
                sample = {"wall_ms": time_command(tools[label], command, member)}
                result.samples.setdefault(label, []).append(sample)
        yield result


def run_store(
    store: Store, tools: Tools, server: ServerExecutable, root: Path, *, rounds: int
) -> Iterator[WorkloadResult]:
    member = MemberProcess(server, root / store.name)
    try:
        member.start()
        fill_store(member, store)
        yield from measure_store(store, tools, member, rounds)
    finally:
        member.stop_and_delete()


def find_tools(server: ServerExecutable) -> Tools:
    etcd, problem = ensure_etcd37_binaries()
    if etcd is None:
        raise SystemExit(f"Cannot build etcd 3.7: {problem}")
    kvorum = Path(server.command[0]).absolute()
    return {
        "etcd": {"ctl": etcd.etcdctl, "utl": etcd.etcdutl},
        "kvorum": {"ctl": kvorum.with_name("kvorumctl"), "utl": kvorum.with_name("kvorumutl")},
    }


def format_result(result: WorkloadResult) -> str:
    etcd, kvorum = (result.summarize_metrics(label)["wall_ms"].median for label in LABELS)
    ratio = result.compute_ratios(LABELS)["wall_ms"]
    return f"{result.name:64} etcd {etcd:7.1f} ms   kvorum {kvorum:7.1f} ms   ratio {ratio:5.2f}"


def parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.commands", description=__doc__)
    names = [store.name for store in STORES]
    parser.add_argument("--rounds", type=int, default=5, help="rounds of each large command (5)")
    parser.add_argument("--json", type=Path, help="file for all samples")
    parser.add_argument("--store", choices=names, action="append", help="default: all of them")
    parser.add_argument("--scale", type=float, default=1, help="factor for the number of keys")
    parser.add_argument("--kvorum", help="server to use; the tools are next to it")
    parser.add_argument("--data-root", type=Path, help="directory for all generated data")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> None:
    options = parse_options(arguments)
    server = find_kvorum_program(options)
    tools, root = find_tools(server), create_data_root(options.data_root)
    results = []
    try:
        version = server.get_version()
        print_progress(version)
        context = report.collect_machine_info(root) | {
            "versions": {"kvorum": version},
            "compiled": version.endswith("Compiled: yes"),
            "settings": {"rounds": options.rounds, "scale": options.scale},
        }
        for store in STORES:
            if options.store and store.name not in options.store:
                continue
            scaled = store._replace(key_count=round(store.key_count * options.scale))
            for result in run_store(scaled, tools, server, root, rounds=options.rounds):
                print(format_result(result), flush=True)
                results.append(result)
    finally:
        shutil.rmtree(root, ignore_errors=True)
    if options.json:
        report.write_json(options.json, report.build_json_report(results, LABELS, context))


if __name__ == "__main__":
    main()
