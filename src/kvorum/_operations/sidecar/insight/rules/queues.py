"""Work that is stuck in the queues of Celery and of the recipe `Queue`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.formatting import (
    format_age,
    format_prefix,
    join_names,
)
from kvorum._wire.pb import insightpb as pb

UNSERVED_TASKS_SECONDS: Final = (60, 300)
"""How long a backlog can be without a worker before a note, and before a warning. A deployment may
stop all workers for a few minutes. If a worker has died, the note does not wait."""
UNSERVED_JOBS_SECONDS: Final = (300, 4200)
"""The same for a `Queue`, whose workers may poll, for example from an hourly cron job."""
MAX_NAMED: Final = 3
"""The queues that get their own finding, and the workers that a finding names."""
_MAX_NAME_BYTES: Final = 100
_LINK: Final = "#/queues"


def check_unserved_queues(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report backlogs that no worker serves."""
    count = cluster.queues or pb.QueuesResponse()
    died = {(one.prefix, holding.queue) for one in count.workers for holding in one.holds}
    rated = [(one, _rate_unserved(one, (one.prefix, one.name) in died)) for one in count.queues]
    rated = [(queue, severity) for queue, severity in rated if severity != pb.SOUND]
    rated.sort(key=lambda pair: (pair[1] != pb.WARNING, -pair[0].waiting))
    for queue, severity in rated[:MAX_NAMED]:
        waiting, age = _format_count(queue, queue.waiting), format_age(queue.unserved_age)
        if queue.kind == pb.Queue.CELERY:
            fault = f"No worker serves the queue {_format_name(queue.name)}."
            figures = (
                f"It has {waiting} waiting, and has had no worker for {age}."
                f"{_name_gone_workers(queue, count.workers)}"
                f" Start one with `{commands.start_celery_worker(queue)}`."
            )
        else:
            fault = (
                f"No worker has taken a job from the queue {_format_name(queue.name)} for {age}."
            )
            figures = f"It has {waiting} waiting. Check that its workers are running."
        yield _make_finding(queue, severity, fault, figures)
    if others := rated[MAX_NAMED:]:
        yield _summarize(len(others), others[0][1], "a backlog without a worker")


def check_work_set_aside(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report the tasks and jobs that no worker tries again."""
    queues = [queue for queue in (cluster.queues or pb.QueuesResponse()).queues if queue.set_aside]
    queues.sort(key=lambda queue: -queue.set_aside)
    for queue in queues[:MAX_NAMED]:
        count = _format_count(queue, queue.set_aside)
        fault = f"The queue {_format_name(queue.name)} has set aside {count}."
        if queue.kind == pb.Queue.CELERY:
            cause = "Such a task has repeatedly killed its process."
        else:
            cause = "Such a job has no attempts left."
        advice = f"Fix the cause, and run `{commands.RETRY_ANY_ITEM}`, or use --delete instead."
        yield _make_finding(queue, pb.WARNING, fault, f"{cause} {advice}")
    if others := queues[MAX_NAMED:]:
        yield _summarize(len(others), pb.WARNING, "set aside tasks or jobs")


def check_count_is_complete(cluster: ClusterState) -> Iterator[pb.Finding]:
    if cluster.queues is not None and cluster.queues.searching:
        yield pb.Finding(
            severity=pb.NOTE,
            fault="The queues have not been checked yet.",
            figures="The member is still reading its keys.",
            command=commands.LIST_QUEUES,
        )


def _rate_unserved(queue: pb.Queue, has_dead_worker: bool) -> pb.Severity.ValueType:
    is_celery = queue.kind == pb.Queue.CELERY
    note, warning = UNSERVED_TASKS_SECONDS if is_celery else UNSERVED_JOBS_SECONDS
    if not (0 if has_dead_worker else note) < queue.unserved_age < inf:
        return pb.SOUND
    return pb.WARNING if queue.unserved_age >= warning else pb.NOTE


def _name_gone_workers(queue: pb.Queue, workers: Sequence[pb.Worker]) -> str:
    """Return a sentence that starts with a space, or nothing."""
    names = [
        _format_name(worker.name.encode())
        for worker in workers
        if worker.name and worker.prefix == queue.prefix
        if any(holding.queue == queue.name for holding in worker.holds)
    ]
    if len(names) > MAX_NAMED:
        names[MAX_NAMED:] = [f"{len(names) - MAX_NAMED:,} more"]
    return f" {join_names(names)} {'has' if len(names) == 1 else 'have'} died." if names else ""


def _make_finding(
    queue: pb.Queue, severity: pb.Severity.ValueType, fault: str, figures: str
) -> pb.Finding:
    command = commands.list_queue_items(queue)
    return pb.Finding(severity=severity, fault=fault, figures=figures, command=command, link=_LINK)


def _summarize(count: int, severity: pb.Severity.ValueType, problem: str) -> pb.Finding:
    subject = "One more queue has" if count == 1 else f"{count:,} more queues have"
    fault = f"{subject} {problem}."
    return pb.Finding(severity=severity, fault=fault, command=commands.LIST_QUEUES, link=_LINK)


def _format_count(queue: pb.Queue, count: int) -> str:
    noun = "task" if queue.kind == pb.Queue.CELERY else "job"
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _format_name(name: bytes) -> str:
    return format_prefix(name[:_MAX_NAME_BYTES]) + ("..." if len(name) > _MAX_NAME_BYTES else "")
