"""Gets a diagnosis for ``doctor``, by querying all known members at the same time.

Kvorum members diagnose their cluster themselves, even without a majority. But each of them only
knows the members that it reaches, so their diagnoses are combined. For etcd members, or if no
member responds, the same rules are applied to what is visible from outside.

Anyone may be listening on a member's port. So only the facts in a diagnosis are used, and all text
and commands are created here.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final, NamedTuple

from kvorum._cli.ctl.connection import Connection
from kvorum._cli.ctl.doctor.endpoint_diagnosis import diagnose_endpoints
from kvorum._cli.ctl.doctor.local_member_files import (
    identify_members_from_files,
)
from kvorum._cli.ctl.doctor.skipped_checks import ALL_SIDECARS_LATE, note_late_sidecars
from kvorum._cli.ctl.error_messages import to_command_error
from kvorum._cli.ctl.insight_client import (
    DIAGNOSE,
    UNKNOWN_METHOD,
    mark_unreachable,
    override_flags,
    query_member,
)
from kvorum._cli.ctl.local_member_defaults import OTHER_MEMBERS_KEY
from kvorum._cli.framework.argparser import Invocation
from kvorum._operations.sidecar.insight.rules.cluster_state import (
    ClusterState,
    WriteAvailability,
    reconcile_member_reports,
)
from kvorum._operations.sidecar.insight.rules.report_sanitizer import sanitize_member_report
from kvorum._operations.sidecar.insight.rules.rule_engine import (
    diagnose_cluster,
    diagnose_with_evidence,
    extract_cluster_state,
    rerun_diagnosis,
)
from kvorum._wire.pb import insightpb as pb
from kvorum.client.errors import AccessDenied, Error

EXIT_UNKNOWN: Final = 3
"""The state is unknown: you lack permission, or nothing shows whether writes work."""
SHORT_WAIT_SECONDS: Final = 0.5
"""Seconds to wait for the other members once a diagnosis shows that writes work."""
LONG_WAIT_SECONDS: Final = 1.8
"""How long to wait for a member after querying it, if no diagnosis shows that writes work, or if it
is queried late. A member needs a second to find out that it cannot reach another one."""
LOGIN_RETRY_SECONDS: Final = 1.2
"""Seconds without a diagnosis after which the members are queried again, if a login is required. A
login that went to a leader that has just failed gets no response."""
MIN_CLOCK_SKEW_SECONDS: Final = 30.0
"""The smallest clock skew that the timestamps of two diagnoses can show reliably."""
_EXTERNAL_VIEW: Final = ""
"""The placeholder endpoint of a diagnosis that is made from outside the cluster."""
_SERVER_ERROR_PREFIX: Final = "etcdserver: "
_WRITABILITY_RANKS: Final = {
    WriteAvailability.UNKNOWN: 0,
    WriteAvailability.REFUSED: 1,
    WriteAvailability.AVAILABLE: 2,
}


class MemberDiagnosis(NamedTuple):
    """A member's diagnosis, and when it arrived on this machine's monotonic clock."""

    endpoint: str
    response: pb.DiagnoseResponse
    received_at: float

    @property
    def cluster_state(self) -> ClusterState:
        return extract_cluster_state(self.response)

    @property
    def rank(self) -> tuple[int, bool, int]:
        """A majority that works is a fact, whatever a member that is cut off from it believes."""
        state = self.cluster_state
        return (
            _WRITABILITY_RANKS[state.write_availability],
            self.endpoint != _EXTERNAL_VIEW,
            len(state.reporting_members),
        )

    @property
    def unreached_members(self) -> list[pb.MemberReport]:
        """The members that could add something to this diagnosis."""
        return [
            member
            for member in self.response.members
            if (member.silence or member.secondhand) and member.release != "etcd"
        ]


class DiagnosisCollector:
    """Requests that run in threads. Those that are too slow are abandoned."""

    def __init__(self, invocation: Invocation) -> None:
        self.diagnoses: list[MemberDiagnosis] = []
        self.errors: dict[str, Error] = {}
        self._invocation = invocation
        self._connection = connection = Connection(invocation)
        self._results: SimpleQueue[tuple[str, pb.DiagnoseResponse | Exception]] = SimpleQueue()
        self._pending: list[str] = []
        self._queried: set[str] = set()
        self._started_at = time.monotonic()
        self._deadline: float | None = None
        self.endpoints = [
            *connection.endpoints,
            *invocation.explicit_flags.get(OTHER_MEMBERS_KEY, ()),
        ]

    def collect(self) -> None:
        """Query the known members, and any that they name but cannot reach. Return as soon as
        nothing is missing, or waiting is no longer worthwhile."""
        self._query_endpoints(self.endpoints, self._connection)
        if self._connection.session.settings.user:
            self._wait_for_results(time.monotonic() + LOGIN_RETRY_SECONDS)
            if not self.diagnoses:
                self._query_endpoints(set(self._pending) - {_EXTERNAL_VIEW}, self._connection)
        self._wait_for_results(None)

    def _query_endpoints(self, endpoints: Iterable[str], connection: Connection) -> None:
        for name in dict.fromkeys(endpoints):
            endpoint = connection.make_endpoint(name)
            self._queried.add(str(endpoint.url))
            request = pb.DiagnoseRequest(evidence=True)
            self._start_query(
                name,
                partial(
                    query_member, self._invocation, connection, DIAGNOSE, request, endpoint=endpoint
                ),
            )

    def _start_query(self, name: str, query: Callable[[], pb.DiagnoseResponse]) -> None:
        def run_query() -> None:
            try:
                self._results.put((name, query()))
            except Exception as error:
                self._results.put((name, error))

        self._pending.append(name)
        threading.Thread(target=run_query, name="doctor", daemon=True).start()

    def _wait_for_results(self, until: float | None) -> None:
        while self._pending and not any(
            self._is_complete(diagnosis) for diagnosis in self.diagnoses
        ):
            deadline = self._deadline or until
            try:
                name, result = self._results.get(
                    timeout=deadline and max(0.0, deadline - time.monotonic())
                )
            except Empty:
                return
            self._pending.remove(name)
            if isinstance(result, Error):
                self._on_error(name, result)
            elif isinstance(result, Exception):
                raise result
            else:
                for report in result.members:
                    sanitize_member_report(report)
                self._on_diagnosis(MemberDiagnosis(name, result, time.monotonic()))

    def _is_complete(self, diagnosis: MemberDiagnosis) -> bool:
        is_from_member = diagnosis.endpoint != _EXTERNAL_VIEW
        return (
            is_from_member
            and not diagnosis.unreached_members
            and diagnosis.cluster_state.write_availability is not WriteAvailability.UNKNOWN
        )

    def _on_error(self, name: str, error: Error) -> None:
        self.errors[name] = error
        is_etcd = error.code == UNKNOWN_METHOD
        is_needed = is_etcd or (_is_sidecar_timeout(error) and not self.diagnoses)
        if is_needed and _EXTERNAL_VIEW not in self._queried:
            from kvorum._cli.ctl.doctor.etcd_member_probe import probe_cluster_state

            self._queried.add(_EXTERNAL_VIEW)
            invocation = self._derive_invocation(endpoints=[name])
            probe = partial(probe_cluster_state, invocation, is_etcd=is_etcd)
            self._start_query(_EXTERNAL_VIEW, lambda: diagnose_with_evidence(probe()))

    def _on_diagnosis(self, diagnosis: MemberDiagnosis) -> None:
        self.diagnoses.append(diagnosis)
        is_writable = diagnosis.cluster_state.write_availability is WriteAvailability.AVAILABLE
        deadline = max(
            diagnosis.received_at + SHORT_WAIT_SECONDS,
            0.0 if is_writable else self._started_at + LONG_WAIT_SECONDS,
        )
        self._deadline = min(deadline, self._deadline or deadline)
        if len(self.diagnoses) > 1 or diagnosis.endpoint == _EXTERNAL_VIEW:
            return
        urls = (url for member in diagnosis.unreached_members for url in member.client_urls[:1])
        source_url = str(self._connection.make_endpoint(diagnosis.endpoint).url)
        new = [
            url for url in urls if url not in self._queried and is_safe_to_query(url, source_url)
        ]
        if new:
            # A member that is frozen or unreachable must not use up the time.
            self._query_endpoints(
                new, Connection(self._derive_invocation(**{"dial-timeout": SHORT_WAIT_SECONDS}))
            )
            self._deadline = time.monotonic() + LONG_WAIT_SECONDS

    def _derive_invocation(self, **flags: object) -> Invocation:
        """Return the command line with other flags. It includes a password that was typed in."""
        settings = self._connection.session.settings
        login = {"user": settings.user, "password": settings.password, "discovery-srv": ""}
        return override_flags(self._invocation, **{"endpoints": self.endpoints, **login, **flags})


def _is_sidecar_timeout(error: Error) -> bool:
    """Whether a member's server has accepted the request, but its sidecar has not responded. The
    server may be working normally."""
    if error.message.startswith("cannot connect"):
        return False
    return error.code == "DEADLINE_EXCEEDED" or error.message.startswith("kvorum: ")


def is_safe_to_query(url: str, source_url: str) -> bool:
    """Whether to query a URL that the member at ``source_url`` has named.

    If the user connects over TLS, the password is never sent without it. Members that advertise
    localhost, which is the default, cannot be reached at that address from other machines.
    """
    local = ("localhost", "127.", "[::1]", "0.0.0.0", "[::]")
    is_url_local, is_source_local = (
        address.rpartition("://")[2].startswith(local) for address in (url, source_url)
    )
    scheme = "https" if source_url.startswith(("https", "unixs")) else "http"
    return url.startswith(scheme) and (is_source_local or not is_url_local)


def collect_diagnosis(invocation: Invocation) -> pb.DiagnoseResponse:
    """Return the diagnosis of the cluster that the flags specify."""
    collector = DiagnosisCollector(invocation)
    collector.collect()
    errors = collector.errors
    has_etcd = any(error.code == UNKNOWN_METHOD for error in errors.values())
    if collector.diagnoses:
        response = merge_diagnoses(
            _drop_other_clusters(collector.diagnoses, collector.endpoints), os.environ
        )
        if not has_etcd and all(
            diagnosis.endpoint == _EXTERNAL_VIEW for diagnosis in collector.diagnoses
        ):
            response.findings.append(ALL_SIDECARS_LATE)
        else:
            note_late_sidecars(response)
        return response
    for name, error in errors.items():
        if isinstance(error, AccessDenied) or (name == _EXTERNAL_VIEW and has_etcd):
            raise to_command_error(error, invocation, code=EXIT_UNKNOWN)
    return _diagnose_from_errors(invocation, collector)


def _diagnose_from_errors(
    invocation: Invocation, collector: DiagnosisCollector
) -> pb.DiagnoseResponse:
    errors = {name: collector.errors[name] for name in collector.endpoints}
    late: list[str] = []
    # Without a majority, the login for the external view fails, but shows that a server runs.
    refusal = collector.errors.get(_EXTERNAL_VIEW)
    if refusal is not None and refusal.message.startswith(_SERVER_ERROR_PREFIX):
        late = [name for name, error in errors.items() if _is_sidecar_timeout(error)]
        errors |= dict.fromkeys(late, refusal)
    state = build_state_from_errors(errors)
    identify_members_from_files(state.members, os.environ)
    # Only a member's file lists all members. Endpoints may be any of them.
    knows_members = {"endpoints", OTHER_MEMBERS_KEY} <= invocation.explicit_flags.keys()
    response = diagnose_cluster(state) if knows_members else diagnose_endpoints(state)
    if late:
        response.findings.append(ALL_SIDECARS_LATE)
    return response


def _drop_other_clusters(
    diagnoses: list[MemberDiagnosis], endpoints: list[str]
) -> list[MemberDiagnosis]:
    """Drop the diagnoses of other clusters, to which an old address may belong by now."""
    order = [*endpoints, *(diagnosis.endpoint for diagnosis in diagnoses)]
    first = min(diagnoses, key=lambda diagnosis: order.index(diagnosis.endpoint))
    ids = {member.id for member in first.response.members}
    return [
        diagnosis
        for diagnosis in diagnoses
        if any(member.id in ids for member in diagnosis.response.members)
    ]


def merge_diagnoses(
    diagnoses: list[MemberDiagnosis], environ: Mapping[str, str]
) -> pb.DiagnoseResponse:
    """Return the best diagnosis, revised with the reports that only other diagnoses contain, and
    with the files on this machine."""
    best = max(diagnoses, key=lambda diagnosis: diagnosis.rank)
    reports = {member.id: member for member in best.response.members}
    missing = {member.id for member in best.unreached_members}
    for other in diagnoses:
        ahead = (other.cluster_state.now - best.cluster_state.now) / 1000 - (
            other.received_at - best.received_at
        )
        for report in other.cluster_state.reporting_members:
            if report.id in missing:
                missing.remove(report.id)
                # Both values were relative to the other diagnosis.
                report.ClearField("behind")
                report.clock_offset += ahead
                if (
                    abs(report.clock_offset) < MIN_CLOCK_SKEW_SECONDS
                    or other.endpoint == _EXTERNAL_VIEW
                ):
                    report.ClearField("clock_offset")
                reports[report.id] = report
    members = list(reports.values())
    if len(missing) < len(best.unreached_members):
        reconcile_member_reports(members)
    return rerun_diagnosis(best.response, best.cluster_state._replace(members=members))


def build_state_from_errors(errors: dict[str, Error]) -> ClusterState:
    """Return the state of a cluster in which no member gives a diagnosis, with addresses as
    names."""
    members = []
    for number, (endpoint, error) in enumerate(errors.items(), 1):
        report = pb.MemberReport(id=number, name=endpoint)
        if error.message.startswith(_SERVER_ERROR_PREFIX):
            # It responds, but cannot handle a login. On its own, that may only mean it is cut off.
            report.state = pb.MemberReport.CANDIDATE
            report.secondhand = len(errors) == 1 or "no leader" not in error.message
        else:
            mark_unreachable(report, error)
        members.append(report)
    return ClusterState(members, round(time.time() * 1000))
