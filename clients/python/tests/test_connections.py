"""These tests use a server whose value for every key is the client's port, which identifies the connection."""

import asyncio
import multiprocessing
import os
import threading
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest import mock

import httpx
from starling_kv import AsyncClient, Client


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        port = self.client_address[1] if self.path.startswith("/") else 0  # A proxy receives an absolute URL.
        self.wfile.write(b"HTTP/1.1 200 OK\r\nX-Starling-Context: c\r\nContent-Length: 5\r\n\r\n%05d" % port)


def read_port(client: Client) -> int:
    return int(client.bucket("b").get_one("k").text)


class ConnectionsTest(unittest.TestCase):
    def setUp(self) -> None:
        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        self.addCleanup(server.shutdown)
        self.url = f"http://127.0.0.1:{server.server_port}"

    def run_in_child(self, check: Callable[[], object]) -> None:
        child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
        child.start()
        child.join(20)
        self.assertEqual(child.exitcode, 0)

    def test_child_uses_neither_the_connections_nor_the_locks_of_its_parent(self) -> None:
        def check() -> None:
            self.assertNotEqual(read_port(client), port)
            client.close()

        for transport in None, httpx.HTTPTransport:
            client = self.enterContext(Client(self.url, transport=transport))
            port = read_port(client)
            with client._transport._pool._lock:
                self.run_in_child(check)
            self.assertEqual(read_port(client), port)

    def test_child_refuses_a_transport_that_its_parent_has_used(self) -> None:
        client = self.enterContext(Client(self.url, transport=httpx.HTTPTransport()))
        self.run_in_child(lambda: read_port(client))
        read_port(client)
        self.run_in_child(lambda: self.assertRaisesRegex(RuntimeError, "forked", read_port, client))

    def test_each_event_loop_has_its_own_connection(self) -> None:
        async def read_ports() -> set[str]:
            return {(await bucket.get_one("k")).text for _ in range(3)}

        bucket = AsyncClient(self.url, attempts=1).bucket("b")
        with ThreadPoolExecutor(3) as threads:
            self.assertEqual(list(threads.map(lambda _: len(asyncio.run(read_ports())), range(9))), [1] * 9)

    def test_only_requests_to_other_machines_use_a_proxy(self) -> None:
        with mock.patch.dict(os.environ, {"http_proxy": self.url}, clear=True):
            self.assertNotEqual(read_port(self.enterContext(Client(self.url))), 0)
            self.assertEqual(read_port(self.enterContext(Client("http://db.invalid"))), 0)
