"""A small client for Starling's HTTP API that fails over between nodes and retries safely."""

import argparse
import base64
import collections
import http.client
import json
import os
import random
import time
import uuid

ATTEMPTS = 8
RETRY_STATUSES = (429, 500, 502, 503, 504)

Response = collections.namedtuple("Response", "status headers body")


class Error(Exception):
    """A request failed. If unknown is true, it was a write that may nevertheless take effect."""

    def __init__(self, message, unknown):
        super().__init__(message + (" (the outcome is unknown)" if unknown else ""))
        self.unknown = unknown


def new_write_id():
    """Return a UUIDv7, which is valid as a write ID for two minutes."""
    b = bytearray((time.time_ns() // 1_000_000).to_bytes(6, "big") + os.urandom(10))
    b[6] = b[6] & 0x0F | 0x70  # version 7
    b[8] = b[8] & 0x3F | 0x80  # variant
    return str(uuid.UUID(bytes=bytes(b)))


class Client:
    """A client for the nodes at the given host:port addresses. Threads may share it."""

    def __init__(self, nodes):
        self.nodes = nodes

    def request(self, method, path, body=None, headers=None, allow=(), timeout=10):
        """Return a response whose status is below 400 or in allow, or raise Error. The path must be percent-encoded."""
        headers = dict(headers or {})
        write = method != "GET"
        on_one_key = not path.startswith(("/batch", "/import/", "/tokens"))  # these routes refuse a write ID
        new_write = write and on_one_key and "X-Starling-Write-Id" not in headers
        if new_write:
            headers["X-Starling-Write-Id"] = new_write_id()  # all attempts with this ID count as one write
        nodes = random.sample(self.nodes, len(self.nodes))
        unknown, retry_after = False, 0
        for attempt in range(ATTEMPTS):
            if attempt > 0:
                time.sleep(max(retry_after, random.uniform(0.5, 1) * min(2, 0.025 * 2**attempt)))
            if new_write:
                headers["X-Starling-Attempt"] = str(attempt + 1)
            try:
                response = send(nodes[attempt % len(nodes)], method, path, body, headers, timeout)
            except (OSError, http.client.HTTPException) as error:
                unknown |= write and not isinstance(error, ConnectionRefusedError)
                failure, retry_after = repr(error), 0
                continue
            if response.status < 400 or response.status in allow:
                return response
            unknown |= write and may_have_applied(response)
            failure = f"status {response.status}: {response.body.decode(errors='replace').strip()}"
            if response.status not in RETRY_STATUSES:
                break
            retry_after = int(response.headers.get("Retry-After", 0))
        raise Error(f"{method} {path}: {failure}", unknown)

    def get(self, path):
        """Return all values of a key, and the headers with which a write replaces exactly those values."""
        response = self.request("GET", path, headers={"Accept": "application/json"}, allow=[404])
        if response.status == 300:  # concurrent writes have left siblings
            values = [base64.b64decode(sibling["value"]) for sibling in json.loads(response.body)["siblings"]]
        else:
            values = [response.body] if response.status == 200 else []
        context = response.headers["X-Starling-Context"]
        return values, {"X-Starling-Context": context} if context else {}


def send(node, method, path, body, headers, timeout):
    connection = http.client.HTTPConnection(node, timeout=timeout)
    try:
        connection.request(method, "/v1" + path, body.encode() if isinstance(body, str) else body, headers)
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read())
    finally:
        connection.close()


def may_have_applied(response):
    try:
        return json.loads(response.body)["outcome"] == "unknown"
    except (ValueError, KeyError):  # for example, an error page from a proxy
        return response.status >= 500


def connect():
    """Return a client for the nodes that the command line names."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--nodes", default="127.0.0.1:8701,127.0.0.1:8702,127.0.0.1:8703", help="the nodes' HTTP addresses")
    return Client(parser.parse_args().nodes.split(","))
