"""The client. All processes that use the same directory share one store."""

from kvorum import embed
from mysite.settings import DATA_DIR

db = embed.local(DATA_DIR)
