import os

from django.core.wsgi import get_wsgi_application

from juneau.services import VpcService

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "notes.settings")


class Notes(VpcService, app=get_wsgi_application()):
    offset = 9

    async def start(self):
        # Only a full collection frees this MiB of a deleted VPC.
        self.cache = {"owner": self, "pages": os.urandom(1 << 20)}
