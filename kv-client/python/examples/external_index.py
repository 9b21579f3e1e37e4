"""Keeps a SQLite table in step with the keys under a prefix, as you would for a search index or a cache.

    python external_index.py kv://127.0.0.1:7101 articles/ index.db

You can kill the program at any time. Its next run reads only the keys that changed in the meantime.
"""

import sqlite3
import sys

import kv_client
from kv_client import events

# The database can be rebuilt from kv, so it needn't sync each commit: a lost change takes its token with it.
SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS entries (key BLOB PRIMARY KEY, value BLOB NOT NULL, is_stale INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS progress (id INTEGER PRIMARY KEY, token TEXT NOT NULL);
"""


def resume(kv: kv_client.Client, prefix: str, database: sqlite3.Connection) -> kv_client.Watch:
    """Opens a watch at the saved token. On the first run, the watch starts by listing the existing keys."""
    database.executescript(SCHEMA)
    [token] = database.execute("SELECT token FROM progress").fetchone() or [None]
    return kv.watch_prefix(prefix, initial=token is None, after=token, catch_up=True)


def apply(database: sqlite3.Connection, event: events.Event, token: str) -> None:
    """Stores an event and its token in one transaction, so that a crash can't separate them."""
    with database:
        # A catch-up needs no code of its own, because it consists of ordinary puts and deletes.
        match event:
            case events.Put(key=key, value=value) | events.Exists(key=key, value=value):
                database.execute("REPLACE INTO entries VALUES (?, ?, FALSE)", (key, value))
            case events.Delete(key=key) | events.Expired(key=key):
                database.execute("DELETE FROM entries WHERE key = ?", (key,))
            case events.HistoryLost():
                # The watch can't catch up, and lists all keys instead. Keep serving the old rows until it is done.
                database.execute("UPDATE entries SET is_stale = TRUE")
            case events.Synced():
                database.execute("DELETE FROM entries WHERE is_stale")

        # Save the token of `Progress` events too, or it would become too old while the watched keys are idle.
        database.execute("REPLACE INTO progress VALUES (0, ?)", (token,))


def main(url: str, prefix: str, path: str) -> None:
    database = sqlite3.connect(path)
    with kv_client.Client(url) as kv, resume(kv, prefix, database) as watch:
        while True:
            try:
                event = next(watch)
            except kv_client.KvError as error:
                if not error.may_pass:
                    raise
                print(f"still trying: {error}", file=sys.stderr)
            else:
                apply(database, event, watch.token)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
