"""Makes the broker known to Celery, and checks a worker's settings."""

from __future__ import annotations

from typing import Any

from celery import Celery, signals
from celery.worker.consumer import Gossip, Mingle
from kombu.transport import TRANSPORT_ALIASES

from kvorum.integrations.celery.broker.transport import APP_OPTION, BROKER_URL, Transport, apps


def install(app: Celery) -> None:
    """kombu has no entry point for transports."""
    TRANSPORT_ALIASES["kvorum"], apps[id(app)] = f"{Transport.__module__}:Transport", app
    app.conf.update(broker_url=BROKER_URL, broker_transport_options={APP_OPTION: id(app)})
    signals.worker_init.connect(_check_worker)


def _check_worker(sender: Any, **_: Any) -> None:
    """Refuse what cannot work, and tell Celery that this broker can do mingle and gossip."""
    conf = sender.app.conf
    if id(sender.app) not in apps:
        return
    Mingle.compatible_transports.add(Transport.driver_type)
    Gossip.compatible_transports.add(Transport.driver_type)
    is_used = {
        "a temporary queue with a direct exchange that is not durable": any(
            queue.auto_delete and queue.exchange.type == "direct" and not queue.exchange.durable
            for queue in sender.app.amqp.queues.values()
        ),
        "broker_transport_options": conf.broker_transport_options.keys() != {APP_OPTION},
        "broker_use_ssl": conf.broker_use_ssl,
        "worker_disable_prefetch": conf.get("worker_disable_prefetch"),
        "the eventlet pool": "eventlet" in str(sender.pool_cls),
        "the rpc backend": str(conf.result_backend).startswith("rpc"),
    }
    if refused := [name for name in is_used if is_used[name]]:
        # Celery only logs the exceptions of a signal's receivers.
        raise SystemExit(f"Kvorum's broker does not support {refused[0]}: remove it")
