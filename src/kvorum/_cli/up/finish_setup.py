"""The last steps of ``kvorum up``, while its member runs. A new member is promoted to a voter, and
then prints a token for the next machine."""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from typing import TYPE_CHECKING, Final

from kvorum._cli.framework.progress_bar import show_progress
from kvorum._common import errors
from kvorum._hosting.provisioning.admin_access import (
    AdminConnectionSettings,
    explain_refused_password,
)
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.join_approval import (
    issue_join_token,
)
from kvorum._hosting.provisioning.maintenance import get_local_client_url, join_url_lists
from kvorum._hosting.provisioning.member_certificate import (
    load_member_config,
)
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.member_replacement import (
    RETRY_INTERVAL_SECONDS,
    LinePrinter,
    finish_replacement,
    is_member_running,
)
from kvorum._hosting.provisioning.wait_reasons import explain_missing_majority, save_wait_reason
from kvorum._member.config import ServerConfig
from kvorum.client.errors import Error, OutcomeUnknown, Unavailable
from kvorum.client.results import Member

if TYPE_CHECKING:
    from kvorum.client import Client

_RETRY_SECONDS: Final = 10.0
_PROBE_TIMEOUT_SECONDS: Final = 2.0
"""How long to wait for other members to respond to a liveness probe."""
_WAIT_NOTICE_SECONDS: Final = 10.0
"""How long to wait before printing the reason for the delay."""


def finish_setup_with_retries(
    member_dir: MemberDir, print_line: LinePrinter, *, print_token: bool, is_new: bool
) -> None:
    """Return once the member can vote. Errors are printed and retried, so run this in a separate
    thread. With ``print_token``, also print a join token if another member is likely to join."""
    last_error = ""
    while True:
        try:
            return finish_member_setup(
                member_dir, print_line, print_token=print_token, is_new=is_new
            )
        except (Error, OSError, SetupError) as error:
            if str(error) != last_error:
                last_error = str(error)
                print_line(
                    f"The member is running, but its setup is incomplete. Retrying after: {error}"
                )
                if isinstance(error, Error) and error.message == errors.AuthFailed.message:
                    print_line(explain_refused_password(member_dir.access_file))
        time.sleep(_RETRY_SECONDS)


def finish_member_setup(
    member_dir: MemberDir, print_line: LinePrinter, *, print_token: bool, is_new: bool
) -> None:
    """Return once the member can vote and serves clients. Raises SetupError and client errors."""
    config = load_member_config(member_dir.config_file)
    access = member_dir.load_access()
    if access is None:
        raise SetupError(f"Cannot read the cluster's credentials from {member_dir.access_file}")
    with access.create_client() as client:
        local_member = _wait_until_published(member_dir, client, print_line)
        if local_member.learner:
            print_line(
                f"{local_member.name} joined as a learner. It can vote once it has copied all data."
            )
        with show_progress("Copying the cluster's data") if local_member.learner else nullcontext():
            finish_replacement(client, local_member, access.create_anonymous_client, print_line)
        other_urls = join_url_lists(
            member.client_urls
            for member in client.cluster.members()
            if member.id != local_member.id
        )
    local_access = access._replace(endpoints=get_local_client_url(config))
    member_dir.update_access(endpoints=local_access.endpoints, members=other_urls)
    with local_access.create_client() as client:
        # Query the local member, which rejects requests until it learns of its promotion.
        _wait_until_published(member_dir, client, print_line)
        voters = [member for member in client.cluster.members() if not member.learner]
        down = _find_unresponsive_members(
            access, [member for member in voters if member.id != local_member.id]
        )
        ready = f"{local_member.name} is ready at {config.advertise_client_urls[0]}."
        print_line(f"{ready} {describe_fault_tolerance(len(voters), down)}")
        if print_token and expects_more_members(len(voters), is_new=is_new):
            token = issue_join_token(member_dir, client)
            print_line(f"To add a machine, run this on it within an hour: kvorum up --join {token}")


def expects_more_members(voters: int, *, is_new: bool) -> bool:
    """Whether another machine is likely to join next. After a restart in a complete cluster,
    printing a token would suggest that the setup is unfinished."""
    return is_new or voters < 3


def _find_unresponsive_members(access: AdminConnectionSettings, members: list[Member]) -> list[str]:
    """Probe the members concurrently, and return the names of those that do not respond."""
    with ThreadPoolExecutor() as pool:
        running = list(
            pool.map(
                lambda member: is_member_running(
                    member, access.create_anonymous_client, _PROBE_TIMEOUT_SECONDS
                ),
                members,
            )
        )
    return [
        member.name or f"{member.id:x}"
        for member, is_up in zip(members, running, strict=True)
        if not is_up
    ]


def _wait_until_published(member_dir: MemberDir, client: Client, print_line: LinePrinter) -> Member:
    """Wait until the cluster lists this member as started, with its current URLs. Return the
    member."""
    config = load_member_config(member_dir.config_file)
    peer_urls = list(map(str, config.initial_advertise_peer_urls))
    published = (config.name, sorted(map(str, config.advertise_client_urls)))
    explain_at, last_reason = time.monotonic() + _WAIT_NOTICE_SECONDS, ""
    while True:
        try:
            for member in client.cluster.members():
                if peer_urls[0] in member.peer_urls and member.name:
                    save_wait_reason(member_dir, "")
                    return member
                # A member publishes its client URLs at each start, but not its peer URLs.
                if (member.name, sorted(member.client_urls)) == published:
                    client.cluster.update_member(member.id, *peer_urls)
                    print_line(f"The other members now reach {member.name} at {peer_urls[0]}.")
        except (Unavailable, OutcomeUnknown):
            pass  # it will serve in a moment, or once a majority is running
        if time.monotonic() > explain_at:
            reason = _explain_wait(member_dir, config)
            save_wait_reason(member_dir, reason)
            if reason != last_reason:
                print_line(f"Waiting: {reason}.")
            explain_at, last_reason = time.monotonic() + _WAIT_NOTICE_SECONDS, reason
        time.sleep(RETRY_INTERVAL_SECONDS)


def _explain_wait(member_dir: MemberDir, config: ServerConfig) -> str:
    from kvorum._hosting.provisioning.survey import survey_cluster

    try:
        survey = survey_cluster(config)
    except SetupError:
        return "the member is starting"
    voters = [one for one in survey.members if not one.member.is_learner]
    if not voters or any(one.has_quorum for one in voters):
        return "the member is catching up with the others"
    presences = {one.name: survey.get_presence(one) for one in voters}
    return explain_missing_majority(presences, config.name, member_dir)


def describe_fault_tolerance(voters: int, down: Sequence[str] = ()) -> str:
    """Describe how many failures a cluster with this number of voters survives. ``down`` names the
    voters that are not responding."""
    if down:
        tolerated = (voters - 1) // 2 - len(down)
        tolerance = (
            f"survives the loss of {tolerated} more"
            if tolerated > 0
            else "cannot survive another failure"
        )
        return (
            f"{voters} members vote, but {' and '.join(down)} {'is' if len(down) == 1 else 'are'}"
            f" not responding, so the cluster {tolerance}. For advice, run: kvorumctl doctor"
        )
    if voters == 1:
        return "It is the only member. Add two more so that the cluster survives a failure."
    if voters == 2:
        return "2 members vote. Add one more so that the cluster survives a failure."
    return (
        f"{voters} members vote, so the cluster survives the loss of any {(voters - 1) // 2} of"
        " them."
    )
