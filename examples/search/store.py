"""A minimal vector store in SQLite. Every function blocks, so call it in a thread."""

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import datetime

import numpy as np
from operations import Match

DATABASE = ".meshq/search.db"  # beside the queues, so that deleting one directory resets the example
MAX_MATCHES = 4


@contextmanager
def transaction() -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(DATABASE)) as db, db:
        db.execute("CREATE TABLE IF NOT EXISTS passages (tenant, document, passage, vector, added_at)")
        yield db


def replace_document(tenant: str, name: str, vectors: dict[str, list[float]]) -> None:
    """Store the vector of each passage. This is idempotent, because a job can run more than once."""
    now = time.time()
    rows = [(tenant, name, passage, np.array(vector).tobytes(), now) for passage, vector in vectors.items()]
    with transaction() as db:
        db.execute("DELETE FROM passages WHERE tenant = ? AND document = ?", [tenant, name])
        db.executemany("INSERT INTO passages VALUES (?, ?, ?, ?, ?)", rows)


def find_nearest(tenant: str, query_vector: list[float]) -> list[Match]:
    """Return the tenant's passages with the highest cosine similarity, best first."""
    with transaction() as db:
        rows = db.execute("SELECT document, passage, vector FROM passages WHERE tenant = ?", [tenant]).fetchall()
    matches = [
        Match(document=document, passage=passage, score=np.dot(np.frombuffer(vector), query_vector))
        for document, passage, vector in rows
    ]
    return sorted(matches, key=lambda match: match.score, reverse=True)[:MAX_MATCHES]


def delete_before(cutoff: datetime) -> int:
    """Delete the passages that were added before `cutoff`, and return their number."""
    with transaction() as db:
        return db.execute("DELETE FROM passages WHERE added_at < ?", [cutoff.timestamp()]).rowcount
