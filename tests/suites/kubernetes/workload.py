"""Writes, lists and watches one resource type, and records the history."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http import HTTPStatus
from random import Random
from typing import Any, Final

from harness.polling import wait_for
from tests.suites.kubernetes.api_client import ApiClient, ApiError
from tests.suites.kubernetes.history import (
    ChangeType,
    History,
    Listing,
    ObjectVersion,
    WatchEvent,
    WatchSession,
    Write,
)
from tests.suites.kubernetes.resources import Resource

WRITE_ID_LABEL: Final = "write-id"
LIST_INTERVAL_SECONDS: Final = 1.0
RECONNECT_DELAY_SECONDS: Final = 0.2
UPDATE_PROBABILITY: Final = 0.5


def parse_object(body: Any) -> ObjectVersion:
    metadata = body["metadata"]
    write_id = int(metadata.get("labels", {}).get(WRITE_ID_LABEL, -1))
    return ObjectVersion(metadata.get("name", ""), int(metadata["resourceVersion"]), write_id)


class Workload:
    """A context manager that runs a writer, a lister and a watcher in threads."""

    def __init__(self, client: ApiClient, resource: Resource, seed: int) -> None:
        self.resource = resource
        self.history = History()
        self._client = client
        self._rng = Random(f"{seed}/{resource.name}")
        self._names: list[str] = []
        self._finishing = threading.Event()
        self._closed = threading.Event()
        self._threads = ThreadPoolExecutor(3)

    def __enter__(self) -> Workload:
        self.history.sessions.append(WatchSession(self._wait_for_list()))
        self._watcher = self._threads.submit(self._run_watcher)
        self._writer = self._threads.submit(self._run_writer)
        self._lister = self._threads.submit(self._run_lister)
        return self

    def __exit__(self, *_: object) -> None:
        self._finishing.set()
        self._closed.set()
        self._threads.shutdown()
        for future in (self._watcher, self._writer, self._lister):
            future.result()

    def count_acknowledged_writes(self) -> int:
        return sum(write.outcome == "acknowledged" for write in self.history.writes)

    def finish(self) -> None:
        """Stop writing, list the final state, and wait for the watch to get there."""
        self._finishing.set()
        self._writer.result()
        self._lister.result()
        revision = self._wait_for_list().revision

        def advance_watch() -> bool:
            if self.history.sessions[-1].end_revision > revision:
                return True
            self._create_object()  # only a later event proves that an event is lost, and not late
            return False

        wait_for(advance_watch, f"the last events of {self.resource.name}", interval=0.5)
        self._closed.set()

    def _run_writer(self) -> None:
        while not self._finishing.wait(self.resource.write_interval_seconds):
            if self._names and self._rng.random() < UPDATE_PROBABILITY:
                self._record_write("MODIFIED", self._pop_random_name())
            elif self._rng.randrange(self.resource.max_objects) < len(self._names):
                self._record_write("DELETED", self._pop_random_name())
            else:
                self._create_object()

    def _pop_random_name(self) -> str:
        return self._names.pop(self._rng.randrange(len(self._names)))

    def _create_object(self) -> None:
        self._record_write("ADDED", f"object-{len(self.history.writes)}")

    def _record_write(self, change: ChangeType, name: str) -> None:
        try:
            write = Write(change, name, "acknowledged", self._send_write(change, name))
        except ApiError as error:
            # All requests are valid, so 404 or 409 means that an object was lost or made up.
            rejected = error.status // 100 == 4 and error.status != HTTPStatus.TOO_MANY_REQUESTS
            write = Write(change, name, "rejected" if rejected else "unknown", error=str(error))
        self.history.writes.append(write)
        if write.revision:
            self._names.append(name)

    def _send_write(self, change: ChangeType, name: str) -> int:
        object_path = f"{self.resource.path}/{name}"
        if change == "DELETED":
            self._client.request("DELETE", object_path)
            return 0
        metadata = {"name": name, "labels": {WRITE_ID_LABEL: str(len(self.history.writes))}}
        body = {"metadata": metadata, **self.resource.make_body(name, self._rng)}
        method, path = ("POST", self.resource.path) if change == "ADDED" else ("PATCH", object_path)
        return parse_object(self._client.request(method, path, body)).revision

    def _run_lister(self) -> None:
        while not self._finishing.wait(LIST_INTERVAL_SECONDS):
            self._try_list()

    def _wait_for_list(self) -> Listing:
        description = f"a list of {self.resource.name}"
        return wait_for(self._try_list, description, interval=RECONNECT_DELAY_SECONDS)

    def _try_list(self) -> Listing | None:
        prior_writes = len(self.history.writes)
        try:
            pages = self._client.list_pages(self.resource.path, self.resource.page_size)
        except ApiError:
            return None
        objects = [parse_object(item) for page in pages for item in page["items"]]
        revision = int(pages[0]["metadata"]["resourceVersion"])
        listing = Listing(revision, objects, prior_writes, len(pages))
        self.history.listings.append(listing)
        return listing

    def _run_watcher(self) -> None:
        while not self._closed.wait(RECONNECT_DELAY_SECONDS):
            session = self.history.sessions[-1]
            try:
                for event in self._client.watch(self.resource.path, session.end_revision):
                    session.events.append(WatchEvent(event["type"], parse_object(event["object"])))
            except ApiError as error:
                if error.status == HTTPStatus.GONE:
                    self._replace_session(session)

    def _replace_session(self, session: WatchSession) -> None:
        # The watch cache may forget its history at any time. The store needs a compaction.
        if not self.resource.cached:
            query = {"resourceVersion": session.end_revision, "resourceVersionMatch": "Exact"}
            with suppress(ApiError):
                self._client.get(self.resource.path, query)
                session.expired_early = True
        self.history.sessions.append(WatchSession(self._wait_for_list()))
