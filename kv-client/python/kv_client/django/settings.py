"""Reads the Django project settings that affect the cache."""

from __future__ import annotations

import re
from collections.abc import Sequence
from importlib import import_module

from django.conf import settings
from django.contrib.sessions.backends import cache as cache_engine
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string


def url_of(location: str | Sequence[str]) -> str:
    """Combines a cache's `LOCATION`, which may list a separate URL for each node, into a single URL."""
    urls = re.split(r"[,;]\s*(?=kv://)", location) if isinstance(location, str) else location
    if len(urls) == 1:
        return urls[0]

    nodes = []
    users = set()
    queries = set()
    for url in urls:
        authority, _, query = url.strip().removeprefix("kv://").partition("?")
        user, _, addresses = authority.rpartition("@")
        nodes.append(addresses.rstrip("/"))
        if user:
            users.add(f"{user}@")
        if query:
            queries.add(f"?{query}")

    if len(users) > 1 or len(queries) > 1:
        raise ImproperlyConfigured("the URLs of LOCATION differ in their users or options; make them match")
    return "".join(["kv://", *users, ",".join(nodes), *queries])


def _session_key_prefix() -> str | None:
    """Returns the prefix of the sessions' cache keys, or `None` unless the cache holds the only copy of a session."""
    if not settings.configured:
        return None
    store = import_module(settings.SESSION_ENGINE).SessionStore
    return store.cache_key_prefix if issubclass(store, cache_engine.SessionStore) else None


def is_session(key: str) -> bool:
    """Returns whether a cache key holds the only copy of a session."""
    prefix = _session_key_prefix()
    return prefix is not None and str(key).startswith(prefix)


def holds_sessions(alias: str) -> bool:
    """Returns whether a cache alias holds the only copy of the sessions."""
    return _session_key_prefix() is not None and alias == settings.SESSION_CACHE_ALIAS


def ignores_outages() -> bool:
    """Returns the default for the `IGNORE_EXCEPTIONS` option, from the same setting that django-redis uses."""
    return bool(settings.configured and getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False))


def check_session_engine(backend: type) -> None:
    """Raises an error if Django's own `cache` session engine is configured to store sessions in this backend."""
    if not settings.configured or cache_engine.__name__ != settings.SESSION_ENGINE:
        return

    try:
        configured = import_string(settings.CACHES[settings.SESSION_CACHE_ALIAS]["BACKEND"])
    except (KeyError, ImportError):
        # Django reports this misconfiguration when a session is used.
        return
    if configured is backend:
        raise ImproperlyConfigured(
            f"{cache_engine.__name__} logs out every visitor who comes during an outage; "
            'set SESSION_ENGINE = "kv_client.django", which keeps the existing sessions'
        )
