"""Executes the commands in etcd's Raft interaction traces."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import Any

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.config import Config
from kvorum._member.raft.errors import RaftError
from kvorum._member.raft.membership import make_conf_change_entry
from kvorum._member.raft.read_only import ReadOnlyOption
from kvorum._member.raft.types import (
    NO_LIMIT,
    AnyConfChange,
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeV2,
    ConfState,
    Entry,
    Message,
    MsgType,
    Snapshot,
    SnapshotMetadata,
)
from tests.unit.member.raft.rafttest import trace_format
from tests.unit.member.raft.rafttest.datadriven import TraceCase
from tests.unit.member.raft.rafttest.trace_cluster import (
    LatestSnapshotStorage,
    TraceCluster,
    TraceMember,
)
from tests.unit.member.raft.rafttest.trace_logger import TraceLogger

MAX_INT32 = (1 << 31) - 1

TRANSITIONS_BY_NAME = {
    "auto": ConfChangeTransition.AUTO,
    "implicit": ConfChangeTransition.JOINT_IMPLICIT,
    "explicit": ConfChangeTransition.JOINT_EXPLICIT,
}

BOOL_OPTIONS = {
    "prevote": "pre_vote",
    "checkquorum": "check_quorum",
    "disable-conf-change-validation": "disable_conf_change_validation",
    "step-down-on-removal": "step_down_on_removal",
}

INT_OPTIONS = {
    "inflight": "max_inflight_msgs",
    "max-committed-size-per-ready": "max_apply_size",
}


def parse_conf_changes(text: str) -> tuple[ConfChangeSingle, ...]:
    """Parse a list of changes such as ``v1 l2 r3 u4``.

    Each change is a letter followed by a member ID: "v" adds a voter, "l" adds a learner, "r"
    removes a member, and "u" updates a member. Raises ValueError if a change is malformed.
    """
    types = {letter: kind for kind, letter in trace_format.CONF_CHANGE_LETTERS.items()}
    changes = []
    for token in text.split():
        if len(token) < 2:
            raise ValueError(f"unknown token {token}")
        if token[0] not in types:
            raise ValueError(f"unknown input: {token}")
        changes.append(ConfChangeSingle(types[token[0]], MemberID(int(token[1:]))))
    return tuple(changes)


def _parse_member_ids(values: Iterable[str]) -> tuple[MemberID, ...]:
    return tuple(MemberID(int(value)) for value in values)


class TraceInterpreter:
    """Runs trace commands against a cluster."""

    def __init__(self) -> None:
        self.output = TraceLogger()
        self.cluster = TraceCluster(self.output)
        self._commands: dict[str, Callable[[TraceCase], None]] = {
            "_breakpoint": lambda case: None,
            "add-nodes": self._add_nodes,
            "campaign": self._campaign,
            "compact": self._compact,
            "deliver-msgs": self._deliver_msgs,
            "forget-leader": self._forget_leader,
            "log-level": self._set_log_level,
            "process-append-thread": self._process_append,
            "process-apply-thread": self._process_apply,
            "process-ready": self._process_ready,
            "propose": self._propose,
            "propose-conf-change": self._propose_conf_change,
            "raft-log": self._print_raft_log,
            "raft-state": self._print_raft_state,
            "report-unreachable": self._report_unreachable,
            "send-snapshot": self._send_snapshot,
            "set-randomized-election-timeout": self._set_election_timeout,
            "stabilize": self._stabilize,
            "status": self._print_progress,
            "tick-election": self._tick_election,
            "tick-heartbeat": self._tick_heartbeat,
            "transfer-leadership": self._transfer_leadership,
        }

    def run_command(self, case: TraceCase) -> str:
        """Run a command and return its output, or ``ok`` if it printed nothing. Errors are included
        regardless of the log level."""
        try:
            command = self._commands.get(case.command)
            if command is None:
                raise ValueError("unknown command")
            command(case)
        except (RaftError, ValueError) as error:
            if self.output.quiet:
                return str(error)
            self.output.write(str(error))
        return self.output.take_output() or "ok"

    def _get_target_member(self, case: TraceCase) -> TraceMember:
        return self.cluster.get_member(int(case.arguments[0].key))

    # --- setup

    def _add_nodes(self, case: TraceCase) -> None:
        options = case.get_options()
        state = ConfState(
            voters=_parse_member_ids(options.get("voters", ())),
            learners=_parse_member_ids(options.get("learners", ())),
        )
        index = Index(int(options.get("index", ["0"])[0]))
        content = options.get("content", [""])[0].encode()
        bootstrap = bool(index or content or state != ConfState())
        if bootstrap and index <= 1:
            raise ValueError("index must be specified as > 1 due to bootstrap")
        meta = SnapshotMetadata(state, index, Term(1 if bootstrap else 0))
        for _ in range(int(case.arguments[0].key)):
            self._add_node(Snapshot(content, meta), options)

    def _add_node(self, snapshot: Snapshot, options: dict[str, list[str]]) -> None:
        storage = LatestSnapshotStorage()
        storage.history.append(snapshot)
        if snapshot.metadata.index:
            storage.apply_snapshot(snapshot)
        member_id = len(self.cluster.members) + 1
        config = Config(
            id=MemberID(member_id),
            storage=storage,
            applied=snapshot.metadata.index,
            election_tick=3,
            heartbeat_tick=1,
            max_size_per_msg=NO_LIMIT,
            logger=self.output,
            rng=Random(member_id),
            **_parse_config_options(options),
        )
        async_storage = options.get("async-storage-writes") == ["true"]
        self.cluster.members.append(TraceMember(config, storage, async_storage=async_storage))

    def _set_log_level(self, case: TraceCase) -> None:
        self.output.set_level(case.arguments[0].key)

    def _set_election_timeout(self, case: TraceCase) -> None:
        timeout = int(case.get_options()["timeout"][0])
        self._get_target_member(case).node.raft.randomized_election_timeout = timeout

    # --- node operations

    def _campaign(self, case: TraceCase) -> None:
        self._get_target_member(case).node.campaign()

    def _forget_leader(self, case: TraceCase) -> None:
        self._get_target_member(case).node.forget_leader()

    def _propose(self, case: TraceCase) -> None:
        data = case.arguments[1].key.encode()
        self._get_target_member(case).node.propose([Entry(data=data)])

    def _propose_conf_change(self, case: TraceCase) -> None:
        options = case.get_options()
        transition = TRANSITIONS_BY_NAME[options.get("transition", ["auto"])[0]]
        changes = parse_conf_changes(case.input)
        change: AnyConfChange = ConfChangeV2(transition, changes)
        if options.get("v1") == ["true"]:
            if len(changes) > 1 or transition is not ConfChangeTransition.AUTO:
                raise ValueError("v1 conf change can only have one operation and no transition")
            change = ConfChange(changes[0].type, changes[0].node_id)
        self._get_target_member(case).node.propose([make_conf_change_entry(change)])

    def _report_unreachable(self, case: TraceCase) -> None:
        member_ids = case.get_positional_ints()
        if len(member_ids) != 2:
            raise ValueError(
                "must specify exactly two node indexes: node on which to report, and reported node"
            )
        self._get_target_member(case).node.report_unreachable(MemberID(member_ids[1]))

    def _tick_election(self, case: TraceCase) -> None:
        member = self._get_target_member(case)
        for _ in range(member.config.election_tick):
            member.node.tick()

    def _tick_heartbeat(self, case: TraceCase) -> None:
        member = self._get_target_member(case)
        for _ in range(member.config.heartbeat_tick):
            member.node.tick()

    def _transfer_leadership(self, case: TraceCase) -> None:
        options = case.get_options()
        leader = self.cluster.get_member(int(options["from"][0]))
        leader.node.transfer_leader(MemberID(int(options["to"][0])))

    # --- storage work and message delivery

    def _run_for_each_member(
        self, case: TraceCase, title: str, action: Callable[[TraceMember], None]
    ) -> None:
        members = [self.cluster.get_member(member_id) for member_id in case.get_positional_ints()]
        for member in members:
            if len(members) == 1:
                action(member)
            else:
                self.output.write(f"> {member.id} {title}\n")
                with self.output.indented():
                    action(member)

    def _process_ready(self, case: TraceCase) -> None:
        self._run_for_each_member(case, "handling Ready", self.cluster.process_ready)

    def _process_append(self, case: TraceCase) -> None:
        self._run_for_each_member(case, "processing append thread", self.cluster.process_append)

    def _process_apply(self, case: TraceCase) -> None:
        self._run_for_each_member(case, "processing apply thread", self.cluster.process_apply)

    def _deliver_msgs(self, case: TraceCase) -> None:
        types = {kind.label: kind for kind in MsgType}
        kind: MsgType | None = None
        recipients = []
        for argument in case.arguments:
            if argument.key == "type":
                kind = types[argument.values[0]]
            elif argument.key == "drop":
                recipients += [(int(value), True) for value in argument.values]
            else:
                recipients.append((int(argument.key), False))
        counts = [self.cluster.deliver_messages(to, kind, drop=drop) for to, drop in recipients]
        if not sum(counts):
            self.output.write("no messages\n")

    def _stabilize(self, case: TraceCase) -> None:
        level = self.output.level
        for name in case.get_options().get("log-level", ()):
            self.output.set_level(name)
        try:
            self.cluster.stabilize(self.cluster.select_members(case.get_positional_ints()))
        finally:
            self.output.level = level

    def _send_snapshot(self, case: TraceCase) -> None:
        sender, receiver = case.get_positional_ints()
        member = self.cluster.get_member(sender)
        m = Message(
            MsgType.SNAP,
            to=MemberID(receiver),
            from_=MemberID(sender),
            term=member.node.raft.term,
            snapshot=member.storage.snapshot(),
        )
        self.cluster.send([m])
        self.output.write(trace_format.format_message(m))

    # --- inspection

    def _compact(self, case: TraceCase) -> None:
        self._get_target_member(case).storage.compact(Index(int(case.arguments[1].key)))
        self._print_raft_log(case)

    def _print_raft_log(self, case: TraceCase) -> None:
        storage = self._get_target_member(case).storage
        first, last = storage.first_index(), storage.last_index()
        if last < first:
            self.output.write(f"log is empty: first index={first}, last index={last}")
        else:
            entries = storage.entries(first, Index(last + 1), NO_LIMIT)
            self.output.write(trace_format.format_entries(entries))

    def _print_raft_state(self, case: TraceCase) -> None:
        for member in self.cluster.members:
            raft = member.node.raft
            role = "Voter" if member.id in raft.tracker.config.all_voters() else "Non-Voter"
            self.output.write(
                f"{member.id}: {raft.state} ({role}) Term:{raft.term} Lead:{raft.lead}\n"
            )

    def _print_progress(self, case: TraceCase) -> None:
        self.output.write(
            trace_format.format_progress(self._get_target_member(case).node.progress())
        )


def _parse_config_options(options: dict[str, list[str]]) -> dict[str, Any]:
    """Convert the options of ``add-nodes`` to ``Config`` arguments."""
    settings: dict[str, Any] = {"max_inflight_msgs": MAX_INT32, "max_apply_size": NO_LIMIT}
    for key, [value, *_] in options.items():
        if key in BOOL_OPTIONS:
            settings[BOOL_OPTIONS[key]] = value == "true"
        elif key in INT_OPTIONS:
            settings[INT_OPTIONS[key]] = int(value)
        elif key == "read-only":
            settings["read_only_option"] = ReadOnlyOption(value)
    return settings
