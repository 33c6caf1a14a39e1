from contextlib import suppress
from queue import Empty

from celery import Celery
from django.apps import apps
from django.db.models import F
from kombu.transport.redis import Channel, Transport


class DrainingChannel(Channel):
    """Kombu 5.2 abandons its last BRPOP when a worker stops, and loses the task that Redis answers it with."""

    def close(self) -> None:
        if self._in_poll:
            with suppress(Empty, *self.connection_errors):
                self._brpop_read()
        super().close()


Transport.Channel = DrainingChannel
app = Celery(broker="redis://redis")


@app.task
def ship(order):
    apps.get_model("shop.Order").objects.filter(pk=order).update(shipments=F("shipments") + 1)
