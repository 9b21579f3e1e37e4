"""A project of Django with a login. It uses the cache before gunicorn forks, as applications do."""

import os

import django
from django.conf import settings
from django.core.cache import cache
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["*"],
    CACHES={"default": {"BACKEND": "kv_client.django.Cache"}},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["SHOP_DATABASE"]}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for tests",
    SESSION_ENGINE="kv_client.django",
)
django.setup()
call_command("migrate", verbosity=0)
django.db.connection.close()
cache.set("visits", 0, timeout=None)


def log_in(request):
    from django.contrib.auth import login, models

    login(request, models.User.objects.create_user("ada"))
    return HttpResponse()


def visit(request):
    return HttpResponse(f"{request.user} {cache.incr('visits')}")


urlpatterns = [path("login", log_in), path("", visit)]
application = get_wsgi_application()
