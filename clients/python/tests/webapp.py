"""A web application for gunicorn --preload. It uses its client before the workers are forked."""

import os
from wsgiref.types import StartResponse, WSGIEnvironment

from starling_kv import Client

bucket = Client(os.environ["STARLING_ENDPOINT"]).bucket("gunicorn")
bucket.put("started", "yes")


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    """Count the request, store its path under a key of that name, and respond with the key's value."""
    key = environ["PATH_INFO"].lstrip("/")
    bucket.counter("requests").add(1)
    bucket.put(key, key)
    start_response("200 OK", [])
    return [bucket.get_one(key).data]
