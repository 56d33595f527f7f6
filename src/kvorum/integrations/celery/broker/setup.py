"""Makes the broker known to Celery, and prepares a worker that uses it."""

from __future__ import annotations

from typing import Any

from celery import Celery
from celery.worker.consumer import Gossip, Mingle
from kombu.transport import TRANSPORT_ALIASES

from kvorum.integrations.celery.broker.dispatcher import get_max_crashes
from kvorum.integrations.celery.broker.late_acks import make_tasks_ack_late
from kvorum.integrations.celery.broker.options import (
    TTL_OPTION,
    describe_refusal,
    find_connection_problem,
)
from kvorum.integrations.celery.broker.revocations import install_revocations
from kvorum.integrations.celery.broker.transport import Transport
from kvorum.integrations.celery.broker.worker_step import install_worker_step
from kvorum.integrations.celery.conf import get_worker_ttl, override


def register_transport() -> None:
    """kombu has no entry point for transports."""
    for scheme in ("kvorum", "kvorums"):
        TRANSPORT_ALIASES[scheme] = f"{Transport.__module__}:Transport"


def is_broker(app: Celery) -> bool:
    """Return whether the application's workers get their tasks from Kvorum."""
    return _uses_our_transport(app.connection_for_read())


def _uses_our_transport(connection: Any) -> bool:
    return issubclass(connection.get_transport_cls(), Transport)


def check_connections(app: Celery) -> None:
    """Raise ValueError if a connection to Kvorum cannot work as its settings say."""
    for connection in (app.connection_for_read(), app.connection_for_write()):
        if _uses_our_transport(connection) and (problem := find_connection_problem(connection)):
            raise ValueError(problem)


def prepare_worker(worker: Any) -> None:
    """Raises ValueError for settings that cannot work."""
    app = worker.app
    if problem := _find_worker_problem(worker):
        raise ValueError(problem)
    get_max_crashes(app)
    Mingle.compatible_transports.add(Transport.driver_type)
    Gossip.compatible_transports.add(Transport.driver_type)
    options = {**app.conf.broker_transport_options, TTL_OPTION: get_worker_ttl(app)}
    override(app.conf, "broker_transport_options", options)
    make_tasks_ack_late(app)
    install_worker_step(worker)
    install_revocations(worker)


def _find_worker_problem(worker: Any) -> str | None:
    conf = worker.app.conf
    is_used = {
        "a temporary queue with a direct exchange that is not durable": any(
            queue.auto_delete and queue.exchange.type == "direct" and not queue.exchange.durable
            for queue in worker.app.amqp.queues.values()
        ),
        "worker_disable_prefetch": conf.get("worker_disable_prefetch"),
        "the eventlet pool": "eventlet" in str(worker.pool_cls),
        "the rpc backend": str(conf.result_backend).startswith("rpc"),
    }
    return next((describe_refusal(name) for name in is_used if is_used[name]), None)
