"""Reads the Django project settings that affect the cache."""

from __future__ import annotations

import re
import warnings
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


def is_session(key: str) -> bool:
    """Returns whether a cache key holds the only copy of a session."""
    if not settings.configured:
        return False
    store = import_module(settings.SESSION_ENGINE).SessionStore
    return issubclass(store, cache_engine.SessionStore) and str(key).startswith(store.cache_key_prefix)


def ignores_outages() -> bool:
    """Returns the default for the `IGNORE_EXCEPTIONS` option, from the same setting that django-redis uses."""
    return bool(settings.configured and getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False))


def check_session_engine(backend: type) -> None:
    """Warns if Django's own `cache` session engine is configured to store sessions in this backend."""
    if not settings.configured or cache_engine.__name__ != settings.SESSION_ENGINE:
        return

    try:
        configured = import_string(settings.CACHES[settings.SESSION_CACHE_ALIAS]["BACKEND"])
    except (KeyError, ImportError):
        # Django reports this misconfiguration when a session is used.
        return
    if configured is backend:
        warnings.warn(
            f"{cache_engine.__name__} logs out every visitor who comes during an outage; "
            'set SESSION_ENGINE = "kv_client.django", which keeps the existing sessions',
            RuntimeWarning,
            stacklevel=1,
        )
