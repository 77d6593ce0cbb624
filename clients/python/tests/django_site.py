"""The Django project of the tests."""

import django
from django.conf import settings
from django.db import models
from support import POSTGRES_PORT

POSTGRES = {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": POSTGRES_PORT}
settings.configure(
    DATABASES={
        "default": {"ENGINE": "django.db.backends.postgresql", "ATOMIC_REQUESTS": True, **POSTGRES},
        "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    },
    INSTALLED_APPS=["lockkeeper.django"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["testserver"],
    SECRET_KEY="test",
    REST_FRAMEWORK={"UNAUTHENTICATED_USER": None, "DEFAULT_AUTHENTICATION_CLASSES": []},
    LOGGING_CONFIG=None,
    # Django sets TZ for the whole process otherwise.
    TIME_ZONE=None,
)
django.setup()


class Account(models.Model):
    id = models.IntegerField(primary_key=True)
    balance = models.IntegerField(default=0)

    class Meta:
        app_label = "bank"


urlpatterns = []
