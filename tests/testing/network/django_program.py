"""A Django application with an SQLite database. It prints its results on the kernel and on simulated hosts.

It is a process of its own because Django's settings are global: python django_program.py DIRECTORY
"""

from __future__ import annotations

import asyncio
import json
import socket
import sys
import threading
from pathlib import Path

import django
import httpx
import uvicorn
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.db import IntegrityError, connection, connections, models, transaction
from django.db.models import F, Sum
from django.http import JsonResponse
from django.urls import path

from juneau.testing.network import Network

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": Path(sys.argv[1]) / "db"}},
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
)
django.setup()


class Account(models.Model):
    name = models.CharField(max_length=20, unique=True)
    balance = models.IntegerField(default=0)

    class Meta:
        app_label = "bank"


async def balance(request, name):
    return JsonResponse({name: (await Account.objects.aget(name=name)).balance})


def count(request):
    return JsonResponse({"count": Account.objects.count()})


urlpatterns = [path("balance/<name>", balance), path("count", count)]


def create_table():
    with connection.schema_editor() as editor:
        connection.cursor().execute("DROP TABLE IF EXISTS bank_account")
        editor.create_model(Account)


async def deposit(name, amount):
    return await Account.objects.filter(name=name).aupdate(balance=F("balance") + amount)


def failing_transfer():
    """The coroutines' queries must return to this thread, and so to its transaction."""
    with transaction.atomic():
        async_to_sync(deposit)("a0", -1000)
        seen = Account.objects.get(name="a0").balance
        async_to_sync(Account(name="a1").asave)()
    return seen


async def queries():
    await sync_to_async(create_table)()
    created = await asyncio.gather(*(Account.objects.acreate(name=f"a{n}", balance=n) for n in range(5)))
    results = {"ids": [account.pk for account in created]}
    results["updated"] = await asyncio.gather(*(deposit(f"a{n % 6}", 10) for n in range(12)))
    try:
        await sync_to_async(failing_transfer)()
    except IntegrityError as error:
        results["rolled back"] = str(error)
    results["iterated"] = [each.balance async for each in Account.objects.order_by("pk").aiterator(2)]
    results["sum"] = await Account.objects.aaggregate(total=Sum("balance"))
    threads = await asyncio.gather(*(sync_to_async(threading.get_ident)() for _ in range(5)))
    results["threads"] = len(set(threads))
    return results


async def requests():
    options = {"http": "h11", "ws": "none", "lifespan": "off", "log_config": None}
    server = uvicorn.Server(uvicorn.Config(get_asgi_application(), **options))
    listener = socket.create_server(("127.0.0.1", 0))
    base = f"http://127.0.0.1:{listener.getsockname()[1]}"
    serving = asyncio.create_task(server.serve([listener]))
    async with httpx.AsyncClient(base_url=base, trust_env=False, timeout=60, verify=False) as client:
        replies = await asyncio.gather(*map(client.get, ["/count", *(f"/balance/a{n}" for n in range(3))]))
    server.should_exit = True
    await serving
    return [reply.json() for reply in replies]


async def main():
    try:
        return await queries() | {"replies": await requests()}
    finally:
        await sync_to_async(connections.close_all)()


def simulated(seed):
    with Network(seed=seed) as net:
        return net.run(main(), on=net.host("app"), timeout=600)


if __name__ == "__main__":
    # asgiref's pool at module level is unused in the first network, and has a real worker in the second.
    print(json.dumps([simulated(1), asyncio.run(main()), simulated(2), asyncio.run(main())]))
