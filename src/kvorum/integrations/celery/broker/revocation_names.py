"""The names under which revocations are stored: ``id/ID`` and ``stamp/HEADER/VALUE``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celery.utils.functional import maybe_list
from kombu.serialization import loads
from kombu.utils import json

from kvorum.integrations.celery.broker.routing import escape


def name_task(task_id: object) -> str:
    return f"id/{escape(str(task_id))}"


def name_stamps(stamps: Mapping[str, Any]) -> list[str]:
    """Each header has a value, or a list of them."""
    return [
        f"stamp/{escape(header)}/{escape(json.dumps(value, sort_keys=True))}"
        for header, values in stamps.items()
        for value in maybe_list(values) or ()
    ]


def list_revoked_names(message: dict[str, Any]) -> list[str]:
    """Return what a command revokes. This process has only just serialized it."""
    content_type = message["content-type"]
    command = loads(message["body"], content_type, message["content-encoding"], [content_type])
    match command:
        case {"method": "revoke" | "terminate", "arguments": {"task_id": task_ids}}:
            return [name_task(one) for one in maybe_list(task_ids) or ()]
        case {"method": "revoke_by_stamped_headers", "arguments": {"headers": stamps}}:
            if isinstance(stamps, list):  # from the command line
                stamps = {name: value for name, value, *_ in (one.split("=") for one in stamps)}
            return name_stamps(stamps)
    return []
