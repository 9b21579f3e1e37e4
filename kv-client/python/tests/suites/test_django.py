import importlib
import os
import sys

import django
import pytest
from django.conf import settings
from django.db import connection
from django.test import TestCase, override_settings
from fetch import folder_of

from kv_client.django import SessionStore

sys.path.append(str(folder_of(os.environ["KV_SUITES"], "django") / "tests"))
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["cache", "django.contrib.sessions", "sessions_tests"],
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="only for tests",
)
django.setup()
suite = importlib.import_module("cache.tests")
sessions_suite = importlib.import_module("sessions_tests.tests")

# The suite's aliases share their keys on purpose.
pytestmark = pytest.mark.filterwarnings("ignore:the cache aliases")


@pytest.fixture(scope="module", autouse=True)
def caches(shared_cluster):
    with connection.schema_editor() as editor:
        editor.create_model(suite.Poll)

    # kv evicts nothing. Without these two caches, the three tests of culling skip themselves, as they do for Redis.
    options = {"BACKEND": "kv_client.django.Cache", "LOCATION": shared_cluster.url}
    with override_settings(CACHES=suite.caches_setting_for_tests(exclude={"cull", "zero_cull"}, **options)):
        yield


class TestCache(suite.BaseCacheTests, TestCase):
    pass


class TestSessions(sessions_suite.CacheSessionTests):
    backend = SessionStore
