"""All handlers. Importing this also loads the rules, so it waits for the first request."""

from __future__ import annotations

from kvorum._operations.sidecar.insight.handlers.backups import BackupsHandler
from kvorum._operations.sidecar.insight.handlers.base import InsightHandler
from kvorum._operations.sidecar.insight.handlers.diagnose import DiagnoseHandler
from kvorum._operations.sidecar.insight.handlers.events import ClusterEventsHandler
from kvorum._operations.sidecar.insight.handlers.key_history import KeyHistoryHandler
from kvorum._operations.sidecar.insight.handlers.key_tree import KeyTreeHandler
from kvorum._operations.sidecar.insight.handlers.leases_and_locks import LeasesAndLocksHandler
from kvorum._operations.sidecar.insight.handlers.member_status import MemberStatusHandler
from kvorum._operations.sidecar.insight.handlers.permissions import (
    PrefixPermissionsHandler,
    UserLastSeenHandler,
)
from kvorum._operations.sidecar.insight.handlers.queue_items import QueueItemsHandler
from kvorum._operations.sidecar.insight.handlers.queues import QueuesHandler
from kvorum._operations.sidecar.insight.handlers.revision_authors import RevisionAuthorsHandler
from kvorum._operations.sidecar.insight.handlers.space_usage import SpaceUsageHandler
from kvorum._operations.sidecar.insight.handlers.traffic import TrafficHandler
from kvorum._operations.sidecar.insight.state import InsightState


def create_handlers(insight: InsightState) -> dict[str, InsightHandler]:
    """Return the handler of each method, by the method's name."""
    queues = QueuesHandler(insight)
    handlers = (
        MemberStatusHandler(insight),
        DiagnoseHandler(insight, queues),
        ClusterEventsHandler(insight),
        TrafficHandler(insight),
        SpaceUsageHandler(insight),
        KeyTreeHandler(insight),
        KeyHistoryHandler(insight),
        RevisionAuthorsHandler(insight),
        LeasesAndLocksHandler(insight),
        queues,
        QueueItemsHandler(insight),
        PrefixPermissionsHandler(insight),
        UserLastSeenHandler(insight),
        BackupsHandler(insight),
    )
    return {handler.method: handler for handler in handlers}
