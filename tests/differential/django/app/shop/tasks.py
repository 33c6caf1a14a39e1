from celery import Celery
from django.apps import apps
from django.db.models import F

app = Celery(broker="redis://redis")


@app.task
def ship(order):
    apps.get_model("shop.Order").objects.filter(pk=order).update(shipments=F("shipments") + 1)
