from django.http import HttpResponse
from django.urls import path

from shop.models import Order
from shop.tasks import ship


def order(request):
    ship.delay(Order.objects.create(item=request.POST["item"]).pk)
    return HttpResponse("queued")


def orders(request):
    """With ?shipped, the status is 202 until the worker has caught up."""
    found = list(Order.objects.order_by("pk"))
    pending = "shipped" in request.GET and not all(it.shipments for it in found)
    return HttpResponse(" ".join(f"{it.item}={it.shipments}" for it in found), status=202 if pending else 200)


urlpatterns = [path("order", order), path("orders", orders)]
