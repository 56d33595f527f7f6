"""The client. All processes that use the same directory share one store."""

import os
from pathlib import Path

from kvorum import embed

DATA_DIR = os.environ.get("DATA_DIR", Path(__file__).parents[1] / "data")

db = embed.local(DATA_DIR)
