"""The shop's tables."""

from django.db import models


class Order(models.Model):
    """A paid order."""

    email = models.EmailField()
    receipt_sent = models.BooleanField(default=False)

    def __str__(self) -> str:
        return f"order {self.pk}"
