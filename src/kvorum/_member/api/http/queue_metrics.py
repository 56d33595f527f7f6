"""Serves /metrics/queues: the lengths and ages of the applications' queues.

They are not part of /metrics, which needs no login and must not wait for the sidecar. The names of
queues are keys, so each user only gets those that their roles can read.
"""

from __future__ import annotations

from base64 import b64decode
from typing import TYPE_CHECKING, Final

from kvorum._common import errors
from kvorum._common.metrics.types import MetricRegistry
from kvorum._common.types import ANONYMOUS, Principal
from kvorum._member.api.http.prometheus_exposition import CONTENT_TYPE, PrometheusTextRenderer
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse, text_response
from kvorum._wire.pb import insightpb as pb

if TYPE_CHECKING:
    from kvorum._member.server.server import Server

_ALL_QUEUES: Final = 2**31 - 1
_CHALLENGE: Final = ("WWW-Authenticate", 'Basic realm="kvorum", charset="UTF-8"')


class QueueMetrics:
    """The applications' queues, for one scrape of /metrics/queues."""

    def __init__(self, r: MetricRegistry) -> None:
        labels = "kind", "prefix", "queue"
        self.waiting = r.gauge_family(
            "kvorum_queue_waiting", "Tasks or jobs that are due, and that no worker has.", *labels
        )
        self.taken = r.gauge_family(
            "kvorum_queue_taken",
            "Tasks or jobs that workers are running, or that Celery's workers have prefetched.",
            *labels,
        )
        self.running = r.gauge_family(
            "kvorum_queue_running", "Tasks or jobs that workers are running.", *labels
        )
        self.delayed = r.gauge_family(
            "kvorum_queue_delayed", "Tasks or jobs that wait for their ETA, or a retry.", *labels
        )
        self.failed = r.gauge_family(
            "kvorum_queue_failed",
            "Jobs that have no attempts left, or Celery's tasks that have failed in the last day.",
            *labels,
        )
        self.oldest_age = r.gauge_family(
            "kvorum_queue_oldest_age_seconds",
            "How long the oldest waiting task or job has been due, or 0 if none waits.",
            *labels,
        )
        self.set_aside = r.gauge_family(
            "kvorum_queue_set_aside",
            "Tasks or jobs that stay in the store until somebody retries or deletes them.",
            *labels,
        )
        self.workers = r.gauge_family(
            "kvorum_queue_workers", "Live workers that serve the queue, if that is known.", *labels
        )
        self.unserved_age = r.gauge_family(
            "kvorum_queue_unserved_age_seconds",
            "How long tasks or jobs have been waiting without a worker, or 0 if none are.",
            *labels,
        )
        self.complete = r.gauge(
            "kvorum_queue_list_complete",
            "0 if queues may be missing, because the member is still searching its keys, or has"
            " found too many.",
        )


async def serve_queue_metrics(server: Server, request: HttpRequest) -> HttpResponse:
    client = request.peer.rpartition(":")[0]
    try:
        principal = await _identify(server, request, client)
        query = pb.QueuesRequest(limit=_ALL_QUEUES)
        data = await server.insight.forward_rpc("Queues", query, principal, client)
    except (errors.AuthFailed, errors.PermissionDenied) as error:
        response = text_response(401, error.message)
        response.headers.append(_CHALLENGE)
        return response
    except errors.EtcdError as error:
        return text_response(503, error.message)
    queues = pb.QueuesResponse.FromString(data)
    if queues.leaderless:
        return text_response(503, "this member has no leader, so its counts may be out of date")
    return HttpResponse(200, render_queue_metrics(queues), [("Content-Type", CONTENT_TYPE)])


async def _identify(server: Server, request: HttpRequest, client: str) -> Principal:
    """Check the password of basic authentication, because Prometheus cannot log in for a token."""
    if not server.state.auth.enabled:
        return ANONYMOUS
    scheme, _, encoded = request.header("authorization").partition(" ")
    try:
        user, password = b64decode(encoded).decode().split(":", 1)
    except ValueError:
        raise errors.AuthFailed from None
    # Before the check, so that a password that changes in the meantime does not count.
    principal = Principal(user, server.state.auth.revision)
    if scheme.lower() == "basic" and await server.authn.logins.verify_password(
        user, password, client
    ):
        return principal
    raise errors.AuthFailed


def render_queue_metrics(response: pb.QueuesResponse) -> bytes:
    """A figure that is unknown has no sample."""
    registry = MetricRegistry()
    metrics = QueueMetrics(registry)
    families = {
        "waiting": metrics.waiting,
        "taken": metrics.taken,
        "delayed": metrics.delayed,
        "failed": metrics.failed,
        "oldest_age": metrics.oldest_age,
        "running": metrics.running,
        "set_aside": metrics.set_aside,
        "workers": metrics.workers,
        "unserved_age": metrics.unserved_age,
    }
    for queue in response.queues:
        names = (name.decode(errors="backslashreplace") for name in (queue.prefix, queue.name))
        labels = pb.Queue.Kind.Name(queue.kind).lower(), *names
        for field, value in queue.ListFields():
            if field.name in families:
                families[field.name].with_labels(*labels).value = value
    is_cut_off = response.too_many or len(response.queues) < response.all_queues
    metrics.complete.value = 0 if response.searching or is_cut_off else 1
    return PrometheusTextRenderer([registry]).render()
