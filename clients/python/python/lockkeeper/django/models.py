"""The table that stores the newest fencing token of each lock."""

# The fields are generic only for type checkers, so their annotations must stay strings.
from __future__ import annotations

from django.db import models


class Fence(models.Model):
    # A name can exceed the length of an index key, and a collation can equate different names.
    digest: models.CharField[str, str] = models.CharField(max_length=64, primary_key=True)
    name: models.TextField[str, str] = models.TextField()
    token: models.BigIntegerField[int, int] = models.BigIntegerField()

    class Meta:
        # `lockkeeper fence postgres` creates the table `lockkeeper_fence`.
        db_table = "lockkeeper_django_fence"
        default_permissions = ()
