import time

from django.http import JsonResponse
from django.urls import path

from notes.models import Note


def add(request, text):
    Note.objects.create(storage_key=request.META["asgi.scope"]["state"]["storage_key"], text=text)
    time.sleep(0.2)  # so that the requests of a round overlap, and take as many threads as they may
    return JsonResponse({})


def show(request):
    notes = Note.objects.filter(storage_key=request.META["asgi.scope"]["state"]["storage_key"])
    return JsonResponse({note.text: True for note in notes})


urlpatterns = [path("notes", show), path("notes/<text>", add)]
