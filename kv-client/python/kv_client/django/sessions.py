"""Sessions that outlast an outage. They are stored as by Django's engine `cache`, so both can run at once."""

from __future__ import annotations

import logging
from typing import Any

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends import cache as cache_engine
from django.contrib.sessions.backends.base import UpdateError

from kv_client import Invalid, KvError
from kv_client.django.cache import Cache

_log = logging.getLogger("kv_client.django")


class SessionStore(cache_engine.SessionStore):
    """Raises kv's errors. Django's engine takes them for a missing session, whose cookie is then deleted."""

    def load(self) -> Any:
        try:
            data = self._cache.get(self.cache_key)
        except Exception as error:
            if isinstance(error, KvError) and not isinstance(error, Invalid):
                raise

            # Such as a pickle of a class that is gone. It would fail each request of this visitor until it expires.
            _log.warning("a session can't be decoded, so its visitor gets a new one", exc_info=True)
            data = None

        if data is None:
            self._session_key = None
            return {}
        return data

    def save(self, must_create: bool = False) -> None:
        # A project's tests often swap the cache for one in memory.
        if must_create or self.session_key is None or not isinstance(self._cache, Cache):
            super().save(must_create)
            return

        # Django checks and writes in two steps, which would undo a logout between them.
        if not self._cache.set(self.cache_key, self._get_session(), self.get_expiry_age(), xx=True):
            raise UpdateError

    async def aload(self) -> Any:
        return await sync_to_async(self.load)()

    async def asave(self, must_create: bool = False) -> None:
        await sync_to_async(self.save)(must_create)
