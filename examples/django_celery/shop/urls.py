"""The shop's views."""

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Order
from shop.tasks import send_receipt


@require_POST
@transaction.atomic
def create_order(request: HttpRequest) -> JsonResponse:
    """Store an order, and enqueue its receipt if the transaction commits."""
    order = Order.objects.create(email=request.POST["email"])
    # With delay(), a worker could look for the order before the commit, or after a rollback.
    send_receipt.delay_on_commit(order.pk)
    if request.POST.get("card") == "declined":
        transaction.set_rollback(True)
        return JsonResponse({"error": "the card was declined"}, status=402)
    return JsonResponse({"id": order.pk}, status=201)


def show_order(_request: HttpRequest, order_id: int) -> JsonResponse:
    """Return whether an order's receipt was sent."""
    return JsonResponse({"receipt_sent": get_object_or_404(Order, pk=order_id).receipt_sent})


urlpatterns = [path("orders", create_order), path("orders/<int:order_id>", show_order)]
