"""Limit concurrency across threads, processes and hosts with a lock and a semaphore."""

from concurrent.futures import ThreadPoolExecutor

from kvorum import Client
from kvorum.recipes import Semaphore

with Client() as db:
    printer = db.lock("printer")  # all threads can share it, like a threading.Lock
    scanners = Semaphore(db, "scanner", permits=2)

    def scan_and_print(page: int) -> None:
        with scanners.take(timeout=60):  # two at a time
            text = f"page {page}"
        printer.acquire()  # or: with printer
        try:
            print(text)
        finally:
            printer.release()

    with ThreadPoolExecutor() as pool:
        list(pool.map(scan_and_print, range(1, 6)))
