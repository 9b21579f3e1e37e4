"""A session engine whose sessions survive an outage.

It uses the same storage format as Django's `cache` engine, so both engines can be in use at the same time.
"""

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
    """A session store that propagates kv errors.

    Django's own engine treats an error as a missing session, which causes the session cookie to be deleted.
    """

    def load(self) -> Any:
        try:
            data = self._cache.get(self.cache_key)
        except Exception as error:
            if isinstance(error, KvError) and not isinstance(error, Invalid):
                raise

            # For example, the session holds a pickle of a class that no longer exists. Raising would fail all of this
            # visitor's requests until the session expires. Don't log `Invalid`, whose message quotes the session id.
            is_loggable = not isinstance(error, Invalid)
            _log.warning("a session can't be decoded, so its visitor gets a new one", exc_info=is_loggable)
            data = None

        if data is None:
            self._session_key = None
            return {}
        return data

    def save(self, must_create: bool = False) -> None:
        # A project's tests often replace the cache with an in-memory backend.
        if must_create or self.session_key is None or not isinstance(self._cache, Cache):
            super().save(must_create)
            return

        # Django checks and writes in two separate steps, which would undo a logout that happens in between.
        if not self._cache.set(self.cache_key, self._get_session(), self.get_expiry_age(), xx=True):
            raise UpdateError

    async def aload(self) -> Any:
        return await sync_to_async(self.load)()

    async def asave(self, must_create: bool = False) -> None:
        await sync_to_async(self.save)(must_create)
