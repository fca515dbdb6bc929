"""These tests use real sockets, and most of them run with both clients. They check docs/reference/multiplex.md and the HTTP libraries."""

import asyncio
import contextlib
import gc
import gzip
import multiprocessing
import os
import random
import signal
import socket
import ssl
import subprocess
import tempfile
import threading
import time
import traceback
import unittest
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, NoReturn
from unittest import mock

from mocknode import TIMEOUT, MockNode, Received, format_frame, format_response
from starling_kv import AsyncClient, Client, StarlingError, Value


def respond_with(response: bytes) -> mock.AsyncMock:
    return mock.AsyncMock(return_value=response)


async def disconnect(request: Received) -> bytes:
    request.writer.close()
    return b""


class NodeTest(unittest.TestCase):
    """Has the tests for both clients. The subclasses say how a client is created and called."""

    def setUp(self) -> None:
        self.node = self.enterContext(MockNode())

    def create_client(self, *endpoints: str, **settings: Any) -> Any:
        raise NotImplementedError

    def start(self, function: Callable[..., Any], *args: Any, **options: Any) -> Future[Any]:
        """Call one of the client's methods in the background."""
        raise NotImplementedError

    def close_client(self) -> None:
        raise NotImplementedError

    def connect(self, *endpoints: str, **settings: Any) -> None:
        self.client = self.create_client(*endpoints or [self.node.url], **{"discovery": False, "attempts": 1, **settings})
        self.bucket = self.client.bucket("b")

    def read(self, key: str, **options: Any) -> str:
        return str(self.start(self.bucket.get_one, key, **options).result(TIMEOUT).text)

    def put(self, key: str, value: str | bytes | Value = "v", **options: Any) -> None:
        self.start(self.bucket.put, key, value, overwrite=True, **options).result(TIMEOUT)

    def await_sharing(self, node: MockNode | None = None) -> Received:
        """Read until a request arrives on a shared connection, and return that request."""
        node, deadline = node or self.node, time.monotonic() + TIMEOUT
        known = len(node.received)
        while not (shared := [request for request in node.received[known:] if request.is_shared]):
            self.assertLess(time.monotonic(), deadline)
            self.read("first")
        return shared[0]

    def list_routes(self, key: str) -> str:
        return "".join("s" if request.is_shared else "o" for request in self.node.find(key))

    def for_each_route(self, check: Callable[[], object]) -> None:
        for can_share in True, False:
            with self.subTest(can_share=can_share):
                self.node = self.enterContext(MockNode(can_share))
                self.connect()
                self.await_sharing() if can_share else self.read("first")
                check()

    def test_concurrent_calls_share_a_connection_and_get_their_own_responses(self) -> None:
        self.connect(token="t")
        connection = self.await_sharing().connection
        held = [self.start(self.bucket.get_one, f"held{i}") for i in range(5)]
        self.node.wait_until(lambda: len(self.node.find("held")) == 5)
        quick = [self.start(self.bucket.get_one, f"k{i}") for i in range(500)]
        self.assertEqual([call.result(TIMEOUT).text for call in quick], [f"k{i}" for i in range(500)])
        self.node.release()
        self.assertEqual([call.result(TIMEOUT).text for call in held], [f"held{i}" for i in range(5)])
        self.assertEqual({(r.connection, r.headers["authorization"]) for r in self.node.find("k")}, {(connection, "Bearer t")})

    def test_frames_may_arrive_in_pieces(self) -> None:
        self.connect()
        writer = self.await_sharing().writer
        self.node.reactions["k"] = respond_with(format_response(bytes(range(256)) * 200))
        pieces: list[bytes] = []
        with mock.patch.object(writer, "write", pieces.append):
            call = self.start(self.bucket.get_one, "k")
            self.node.wait_until(lambda: self.node.find("k"))
            self.node.call(lambda: None)
        [frame] = pieces
        for start, end in (0, 3), (3, 9), (9, 40000), (40000, None):
            self.node.call(partial(writer.write, frame[start:end]))
        self.assertEqual(call.result(TIMEOUT).data, bytes(range(256)) * 200)

    def test_writes_survive_a_full_socket_buffer(self) -> None:
        self.connect()
        transport: Any = self.await_sharing().writer.transport
        self.put("first")
        self.node.call(transport.pause_reading)
        values = {f"k{i}": random.randbytes(32768) for i in range(250)}
        calls = [self.start(self.bucket.put, key, value, overwrite=True) for key, value in values.items()]
        self.start(self.bucket.put, "last", bytes(40000), overwrite=True).result(TIMEOUT)
        self.node.call(transport.resume_reading)
        for call in calls:
            call.result(TIMEOUT)
        self.assertEqual(sorted((r.key, r.body) for r in self.node.find("k")), sorted(values.items()))

    def test_declined_write_uses_an_ordinary_connection_within_its_attempt(self) -> None:
        self.connect()
        self.await_sharing()
        self.node.reactions["k"] = mock.AsyncMock(side_effect=[b"", format_response(b"", status=204)])
        self.put("k")
        self.assertEqual(self.list_routes("k"), "so")
        self.assertEqual(len({(r.headers["x-starling-write-id"], r.headers["x-starling-attempt"]) for r in self.node.find("k")}), 1)

    def test_large_messages_use_ordinary_connections(self) -> None:
        self.connect()
        self.await_sharing()
        self.put("upload", bytes(32768))
        self.put("upload", upload := random.randbytes(1_000_000))
        self.assertEqual((self.list_routes("upload"), self.node.received[-1].body), ("so", upload))
        self.node.reactions["large"] = mock.AsyncMock(side_effect=[b"", format_response(b"v" * 1_000_000)])
        self.assertEqual(self.read("large"), "v" * 1_000_000)
        for _ in range(17):
            self.read("k")
        self.assertEqual(self.list_routes("k"), "o" * 16 + "s")

    def test_refusal_is_remembered_for_a_minute(self) -> None:
        self.node = self.enterContext(MockNode(can_share=False))
        self.connect()
        for _ in range(50):
            self.read("k")
        self.node.wait_until(lambda: self.node.greetings and len(self.node.open) == 1)
        self.assertEqual(self.node.greetings, 1)
        with mock.patch("starling_kv._shared.time") as clock:
            clock.monotonic = lambda: time.monotonic() + 61
            self.read("k")
            self.node.wait_until(lambda: self.node.greetings == 2)

    def test_closing_frame_lets_open_calls_finish(self) -> None:
        self.connect()
        old = self.await_sharing()
        held = self.start(self.bucket.get_one, "held")
        self.node.wait_until(lambda: self.node.find("held"))
        self.node.call(lambda: old.writer.write(format_frame(0, b"")))
        self.read("k")  # This call may have started before the frame arrived.
        self.assertNotEqual(self.await_sharing().connection, old.connection)
        self.node.release()
        self.assertEqual(held.result(TIMEOUT).text, "held")
        self.node.wait_until(lambda: old.connection not in self.node.open)

    def test_timeout_fails_one_call_and_retires_the_connection(self) -> None:
        self.connect()
        old = self.await_sharing()
        patient = self.start(self.bucket.get_one, "held1", timeout=TIMEOUT)
        self.node.wait_until(lambda: self.node.find("held"))
        with mock.patch("starling_kv._transport._GRACE", 0), self.assertRaisesRegex(StarlingError, "unreachable.*timed out.*unknown"):
            self.put("held2", timeout=0.05)
        self.assertNotEqual(self.await_sharing().connection, old.connection)
        self.node.release()
        self.assertEqual(patient.result(TIMEOUT).text, "held1")
        self.node.wait_until(lambda: old.connection not in self.node.open)

    def test_invalid_frame_fails_the_open_calls(self) -> None:
        async def write(data: bytes, request: Received) -> bytes:
            request.writer.write(data)
            return format_response(b"v")

        self.connect()
        for data in b"\xff" * 8, format_frame(10**6, format_response(b"v")):
            self.await_sharing()
            self.node.reactions["k"] = partial(write, data)
            self.assertRaisesRegex(StarlingError, "unreachable.*invalid frame", self.read, "k")
        self.await_sharing()
        self.node.reactions["k"] = respond_with(b"junk")
        self.assertRaisesRegex(StarlingError, "unreachable.*without a response", self.read, "k")

    def test_write_on_a_broken_connection_is_in_doubt_and_is_not_resent(self) -> None:
        def check() -> None:
            self.node.reactions["k"] = disconnect
            self.assertRaisesRegex(StarlingError, "unreachable.*unknown", self.put, "k")
            self.assertEqual(len(self.node.find("k")), 1)

        self.for_each_route(check)

    def test_truncated_response_is_an_error(self) -> None:
        async def truncate(request: Received) -> bytes:
            response = format_response(bytes(1000))
            request.writer.write((format_frame(request.number, response) if request.is_shared else response)[:-1])
            return await disconnect(request)

        def check() -> None:
            self.node.reactions["k"] = truncate
            self.assertRaisesRegex(StarlingError, "unreachable", self.read, "k")

        self.for_each_route(check)

    def test_write_that_cannot_connect_is_not_applied(self) -> None:
        unused = self.enterContext(socket.socket())
        unused.bind(("127.0.0.1", 0))
        for endpoint in f"127.0.0.1:{unused.getsockname()[1]}", self.enterContext(MockNode(tls=create_tls()[0])).url:
            self.connect(endpoint)
            self.assertRaisesRegex(StarlingError, "unreachable.*not_applied", self.put, "k", write_id="id")

    def test_ordinary_request_has_a_time_limit(self) -> None:
        self.connect(self.node.url + "/proxy")
        with mock.patch("starling_kv._transport._GRACE", 0), self.assertRaisesRegex(StarlingError, "unreachable.*Timeout.*unknown"):
            self.put("held", bytes(100_000), timeout=0.2)

    def test_messages_are_not_changed(self) -> None:
        def check() -> None:
            data, meta = gzip.compress(b"v"), {f"m{i}": text for i, text in enumerate(["Åà", "\udcff", "a: b", ""])}
            headers = "".join(f"X-Starling-Meta-{name}: {text}\r\n" for name, text in meta.items()).encode(errors="surrogateescape")
            self.node.reactions["k"] = respond_with(format_response(data, b"Content-Encoding: gzip\r\nSet-Cookie: a=b\r\n" + headers))
            sibling = self.start(self.bucket.get_one, "k").result(TIMEOUT)
            self.assertEqual((sibling.data, sibling.content_encoding, sibling.meta), (data, "gzip", meta))
            for sent in meta, {"m0": "Åà"}:
                self.put("..", Value("v", meta=sent))
                request = self.node.received[-1]
                self.assertEqual(request.target, "/v1/kv/b/%2E%2E?overwrite=true")
                self.assertEqual({name: request.headers[f"x-starling-meta-{name}"] for name in sent}, sent)
                self.assertFalse(request.headers.keys() & {"cookie", "content-type"})
                self.assertEqual(request.headers.get("accept-encoding", "identity"), "identity")
            self.node.reactions["k"] = respond_with(format_response(b"", b"Location: /other\r\n", 307))
            self.assertRaisesRegex(StarlingError, "bad_response.*307", self.read, "k")

        with mock.patch("starling_kv._transport.is_fragile_path", return_value=False):
            self.for_each_route(check)

    def test_tls(self) -> None:
        server, client = create_tls()
        self.node = self.enterContext(MockNode(tls=server))
        self.connect(tls=client)
        self.await_sharing()
        self.node.reactions["k"] = respond_with(format_response(b"v" * 60000))
        calls = [self.start(self.bucket.get_one, "k") for _ in range(50)]
        self.assertEqual({call.result(TIMEOUT).text for call in calls}, {"v" * 60000})
        self.assertEqual(self.list_routes("k"), "s" * 50)

    def test_only_requests_to_other_machines_use_a_proxy(self) -> None:
        proxy = self.node.url.replace("//", "//ann:a%40b@")
        with mock.patch.dict(os.environ, {"http_proxy": proxy}, clear=True):
            self.connect("http://db.invalid")
            self.assertEqual([self.read("a.b") for _ in range(5)], ["a%2Eb"] * 5)
            sent = {(r.target, r.headers["host"], r.headers["proxy-authorization"]) for r in self.node.received}
            self.assertEqual((sent, self.node.greetings), ({("http://db.invalid/v1/kv/b/a%2Eb", "db.invalid", "Basic YW5uOmFAYg==")}, 0))
            self.connect()
            self.read("k")
            self.assertEqual(self.node.received[-1].target, "/v1/kv/b/k")

    def test_refused_tunnel_applies_nothing_and_its_error_has_no_password(self) -> None:
        self.node.reactions["db.invalid:443"] = respond_with(format_response(b"", status=407))
        with mock.patch.dict(os.environ, {"https_proxy": self.node.url.replace("//", "//ann:secret@")}, clear=True):
            self.connect("https://db.invalid")
        with self.assertRaisesRegex(StarlingError, "unreachable.*407.*not_applied") as caught:
            self.put("k", write_id="id")
        self.assertNotIn("secret", "".join(traceback.format_exception(caught.exception)))
        [request] = self.node.received
        self.assertEqual((request.method, request.headers["proxy-authorization"]), ("CONNECT", "Basic YW5uOnNlY3JldA=="))

    def test_no_proxy_and_unsupported_proxy(self) -> None:
        with mock.patch.dict(os.environ, {"all_proxy": "socks5://127.0.0.1:1", "no_proxy": ".direct.invalid"}, clear=True):
            self.connect("http://db.direct.invalid")
            self.assertRaisesRegex(ValueError, "NO_PROXY", self.connect, "http://db.invalid")

    def test_endpoint_with_a_path_shares_no_connection(self) -> None:
        self.connect(self.node.url + "/db")
        self.assertEqual([self.read("k") for _ in range(5)], ["k"] * 5)
        self.assertEqual(({r.target for r in self.node.received}, self.node.greetings), ({"/db/v1/kv/b/k"}, 0))

    def test_conditional_write_leaves_a_paused_node(self) -> None:
        for can_share in True, False:
            paused = self.enterContext(MockNode(can_share))
            self.connect(paused.url, self.node.url, attempts=2)
            self.await_sharing(paused if can_share else self.node)
            self.put("first")
            paused.is_paused = True
            with mock.patch("starling_kv._transport._GRACE", 2 * TIMEOUT):
                while not paused.find("k"):
                    self.put("k", if_match='"e"')
            [first], second = paused.find("k"), self.node.find("k")[-1]
            self.assertEqual((first.is_shared, first.headers["x-starling-write-id"]), (can_share, second.headers["x-starling-write-id"]))

    def test_failed_probe_retires_the_connection(self) -> None:
        self.connect(self.node.url, self.enterContext(MockNode()).url, attempts=2)
        old = self.await_sharing()
        self.node.reactions["readyz"] = disconnect
        self.node.reactions["first"] = respond_with(format_response(b"", status=503))
        with mock.patch("starling_kv._steering._MIN_RETRY_DELAY", 0):
            while not self.node.find("readyz"):
                self.read("first")
        self.node.wait_until(lambda: old.connection not in self.node.open)

    def test_reads_reuse_their_connection_beside_many_long_polls(self) -> None:
        self.connect(self.node.url + "/proxy")
        polls = [self.start(self.bucket.get, f"held{i}") for i in range(70)]
        self.node.wait_until(lambda: len(self.node.find("held")) == 70)
        for _ in range(100):
            self.read("k")
        self.assertEqual(len({request.connection for request in self.node.find("k")}), 1)
        self.node.release()
        self.assertTrue(all(poll.result(TIMEOUT).siblings for poll in polls))

    def test_closing_the_client_closes_its_connections_and_ends_its_calls(self) -> None:
        self.connect()
        self.await_sharing()
        held = self.start(self.bucket.get, "held")
        self.node.wait_until(lambda: self.node.find("held"))
        self.close_client()
        self.assertRaisesRegex(StarlingError, "unreachable.*closed", held.result, TIMEOUT)
        self.node.wait_until(lambda: not self.node.open)
        self.assertRaisesRegex(RuntimeError, "closed", self.read, "k")


class SyncTest(NodeTest):
    def setUp(self) -> None:
        self.threads = self.enterContext(ThreadPoolExecutor(300))
        super().setUp()

    def create_client(self, *endpoints: str, **settings: Any) -> Client:
        return self.enterContext(Client(endpoints, **settings))

    def start(self, function: Callable[..., Any], *args: Any, **options: Any) -> Future[Any]:
        return self.threads.submit(function, *args, **options)

    def close_client(self) -> None:
        self.client.close()

    def test_child_uses_neither_the_connections_nor_the_locks_of_its_parent(self) -> None:
        def check() -> None:
            self.assertEqual({self.bucket.get_one("child").text for _ in range(20)}, {"child"})
            self.client.close()

        self.connect()
        shared = self.await_sharing().connection
        inherited = set(self.node.open)
        child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
        with self.client._transport._pool._lock:
            child.start()
        child.join(TIMEOUT)
        self.assertEqual(child.exitcode, 0)
        self.assertFalse(inherited & {request.connection for request in self.node.find("child")})
        self.assertEqual(self.await_sharing().connection, shared)

    def test_interrupted_reader_passes_its_role_on(self) -> None:
        def interrupt(*_: object) -> NoReturn:
            raise KeyboardInterrupt

        def follow_and_interrupt() -> Future[Any]:
            self.node.wait_until(lambda: self.node.find("held1"))
            follower = self.start(self.bucket.get_one, "held2")
            self.node.wait_until(lambda: self.node.find("held2"))
            signal.pthread_kill(main, signal.SIGUSR1)
            return follower

        self.connect()
        connection, main = self.await_sharing().connection, threading.get_ident()
        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, interrupt))
        follower = self.start(follow_and_interrupt)
        self.assertRaises(KeyboardInterrupt, self.bucket.get, "held1")
        self.node.release()
        self.assertEqual(follower.result(TIMEOUT).result(TIMEOUT).text, "held2")
        self.assertEqual((self.read("k"), self.node.received[-1].connection), ("k", connection))

    def test_connection_that_was_closed_while_idle_gets_no_write(self) -> None:
        def check() -> None:
            self.put("first")
            last = self.node.received[-1]
            self.node.call(last.writer.close)
            self.node.wait_until(lambda: last.connection not in self.node.open)
            self.put("k")

        with mock.patch("starling_kv._shared_sync._FRESH_TIME", 0):
            self.for_each_route(check)


class AsyncTest(NodeTest):
    def setUp(self) -> None:
        super().setUp()
        self.loop = self.enterContext(contextlib.closing(asyncio.new_event_loop()))
        thread = threading.Thread(target=self.loop.run_forever)
        thread.start()
        self.addCleanup(thread.join)
        self.addCleanup(self.loop.call_soon_threadsafe, self.loop.stop)

    def create_client(self, *endpoints: str, **settings: Any) -> AsyncClient:
        client = AsyncClient(endpoints, **settings)
        self.addCleanup(lambda: self.start(client.aclose).result(TIMEOUT))
        return client

    def start(self, function: Callable[..., Any], *args: Any, **options: Any) -> Future[Any]:
        return asyncio.run_coroutine_threadsafe(function(*args, **options), self.loop)

    def close_client(self) -> None:
        self.start(self.client.aclose).result(TIMEOUT)

    def test_cancelled_reads_leave_no_sockets_behind(self) -> None:
        async def cancel_reads() -> None:
            turns = random.Random(1)
            for _ in range(60):
                tasks = {f"k{i}": asyncio.create_task(self.bucket.get_one(f"k{i}")) for i in range(20)}
                for _ in range(turns.randrange(1, 20)):
                    await asyncio.sleep(0)
                for task in tasks.values():
                    task.cancel()
                await asyncio.wait(tasks.values())
                self.assertTrue(all(task.cancelled() or task.result().text == key for key, task in tasks.items()))

        def check() -> None:
            self.start(cancel_reads).result(TIMEOUT)
            self.assertEqual(self.read("k"), "k")
            self.node.wait_until(lambda: len(self.node.open) <= 1)

        gc.disable()
        self.addCleanup(gc.enable)
        with mock.patch("starling_kv._http_async._MAX_IDLE_TIME", 0.05):
            self.for_each_route(check)

    def test_cancelled_calls_keep_their_numbers_and_count_toward_the_limit(self) -> None:
        self.connect()
        connection = self.await_sharing().connection
        calls = [self.start(self.bucket.get, "held", timeout=TIMEOUT) for _ in range(1024)]
        self.node.wait_until(lambda: len(self.node.find("held")) == 1024)
        for call in calls:
            call.cancel()
        self.assertEqual((self.read("k"), self.list_routes("k")), ("k", "o"))
        self.node.release()
        self.assertEqual((self.await_sharing().connection, self.read("last")), (connection, "last"))

    def test_each_event_loop_has_its_own_connections_which_end_with_it(self) -> None:
        async def read_until_shared(key: str) -> None:
            while "s" not in self.list_routes(key):
                self.assertEqual((await self.bucket.get_one(key)).text, key)

        self.connect()
        keys = [f"k{i}" for i in range(9)]
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(lambda key: asyncio.run(read_until_shared(key)), keys))
        used = {(request.connection, request.key) for request in self.node.received}
        self.assertEqual(len(used), len(dict(used)))
        self.node.wait_until(lambda: not self.node.open)


del NodeTest  # This hides it from unittest, because only its subclasses have a client.


def create_tls() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the settings for a server with a new certificate, and for a client that trusts it."""
    with tempfile.TemporaryDirectory() as folder:
        key, certificate = f"{folder}/key.pem", f"{folder}/cert.pem"
        subprocess.run([
            "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=node",
            "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate,
        ], check=True, capture_output=True)
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.load_cert_chain(certificate, key)
        return server, ssl.create_default_context(cafile=certificate)
