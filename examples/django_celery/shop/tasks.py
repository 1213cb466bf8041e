"""The shop's Celery tasks."""

from celery import shared_task
from django.core.mail import send_mail

from shop.models import Order


@shared_task(autoretry_for=(OSError,), retry_backoff=True)
def send_receipt(order_id: int) -> None:
    """Email a receipt. The task runs again if its worker dies, so it checks for an earlier run."""
    order = Order.objects.get(pk=order_id)
    if not order.receipt_sent:
        send_mail(f"Receipt for {order}", "Thank you.", "shop@example.com", [order.email])
        order.receipt_sent = True
        order.save(update_fields=["receipt_sent"])
