"""The application of `bench.wsgi_download`, for a worker and for gunicorn."""

from __future__ import annotations

import tempfile
import time
from functools import cache
from typing import IO, Final

import flask

from juneau.services import VpcService

SIZE: Final = 256 << 20
app = flask.Flask(__name__)


@app.get("/cpu")
def cpu() -> str:
    return str(time.process_time())


@app.get("/file")
def download() -> flask.Response:
    return flask.send_file(_file().name)


@cache
def _file() -> IO[bytes]:
    file = tempfile.NamedTemporaryFile()  # noqa: SIM115 - it lasts as long as the process
    file.truncate(SIZE)
    return file


class Download(VpcService, app=app, server_options={"access_log": False}):
    offset = 8
