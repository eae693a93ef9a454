"""examples/tally-web with other libraries, a variable and a Secret: the package of `make test-docker`."""

import collections
import os

import django
import kubernetes.client
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

from juneau.services import ServiceSettings, VpcService

assert django.VERSION[:2] == (4, 2)
assert kubernetes.client.CoreV1Api
assert os.environ["STAGE"] == "test"
settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__)


class TallySettings(ServiceSettings):
    step: int = 1


class Tally(VpcService, app=get_wsgi_application()):
    name = "tally"
    settings_class = TallySettings
    pod_env = {"TALLY_URL": "http://{address}:8000"}  # noqa: RUF012

    async def start(self):
        self.counts = collections.Counter()


def count(request, name):
    service = request.environ["asgi.scope"]["state"]["service"]
    assert service.read_secret("key") == b"test"
    service.counts[name] += service.settings_of(service.vpc).step
    return HttpResponse(str(service.counts[name]))


urlpatterns = [path("counts/<name>", count)]
