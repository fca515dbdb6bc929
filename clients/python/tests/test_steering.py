"""These tests check docs/retries.md#silent-nodes against mock nodes named a, b and c. Those of AsyncClient run in virtual time."""

import asyncio
import contextlib
import itertools
import json
import math
import multiprocessing
import selectors
import threading
import time
import unittest
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple
from unittest import mock

from mocks import LOST, Response, Sent, mock_network
from starling_kv import AsyncClient, Client, Get, Put, StarlingError

Reaction = tuple[float, Response]  # A node's response, and the delay before it.


class Received(NamedTuple):
    node: str
    time: float
    request: Sent


def failure(status: int, code: str) -> Response:
    return Response(status, json={"code": code, "message": code, "outcome": "not_applied"})


def succeed(request: Sent) -> Response:
    if request.url.path == "/v1/batch":
        return Response(200, json={"answers": [{"status": 204}]})
    if request.url.path == "/v1/cluster":
        nodes = [{"name": name, "client_addr": f"{name}:1", "member": True} for name in "abc"]
        return Response(200, json={"cluster_id": "id", "node": request.node, "nodes": nodes})
    if request.method == "GET" or not request.url.path.startswith("/v1/kv"):
        return Response(200, json={"events": [{"synced": True}], "cursor": "c", "removed": 1}, headers={"x-starling-context": "c"})
    return Response(204)


class MockCluster(unittest.TestCase):
    def setUp(self) -> None:
        self.replies: dict[str, Callable[[Sent], Response]] = {}
        self.received: list[Received] = []

    def receive(self, request: Sent) -> None:
        self.received.append(Received(request.node, time.monotonic(), request))

    def respond(self, request: Sent) -> Response:
        return self.replies.get(request.node, succeed)(request)

    def find(self, path: str = "/v1/kv") -> list[Received]:
        return [r for r in self.received if r.request.url.path.startswith(path)]

    def list_nodes(self, path: str = "/v1/kv") -> str:
        return "".join(r.node for r in self.find(path))

    def list_headers(self, name: str) -> list[str]:
        return [r.request.headers[name] for r in self.find()]


def in_virtual_time(test: Callable[[Any], Awaitable[None]]) -> Callable[[Any], None]:
    """Run a test in an event loop that advances the clock instead of waiting. The test must leave no task behind."""

    def run(self: AsyncSteeringTest) -> None:
        def select(timeout: float) -> list[Any]:
            self.now += timeout + 1e-9
            return []

        async def main() -> None:
            await test(self)
            await self.client.aclose()
            self.assertEqual(asyncio.all_tasks(), {asyncio.current_task()})

        selector = selectors.DefaultSelector()
        with mock.patch.object(selector, "select", select), asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector)) as r:
            r.run(main())

    return run


class AsyncSteeringTest(MockCluster):
    def setUp(self) -> None:
        super().setUp()
        self.now = 1000.0
        self.enterContext(mock.patch("time.monotonic", lambda: self.now))
        self.enterContext(mock.patch("time.time_ns", lambda: int((1.8e9 + self.now) * 1e9)))
        self.latency = dict.fromkeys("abc", 0.001)

    async def connect(self, nodes: str = "abc", rounds: int = 10, **settings: Any) -> None:
        """Create a client that has measured the latencies, and uses node a next."""

        async def handle(request: Sent) -> Response:
            self.receive(request)
            await asyncio.sleep(waited := min(self.latency[request.node], request.limit))
            if waited == request.limit:
                raise LOST
            return self.respond(request)

        self.enterContext(mock_network(handle))
        self.client = AsyncClient([f"{name}:1" for name in nodes], **{"discovery": False, **settings})
        self.bucket = self.client.bucket("b")
        for _ in range(rounds * len(nodes)):
            await self.bucket.get("k")
            await self.put()
        self.received.clear()
        self.began = self.now

    async def put(self, value: str = "v") -> None:
        await self.bucket.put("k", value, context=None)

    async def read_for(self, seconds: int) -> None:
        for _ in range(10 * seconds):
            await self.bucket.get("k")
            await asyncio.sleep(0.1)

    def assert_elapsed(self, seconds: float) -> None:
        self.assertAlmostEqual(self.now - self.began, seconds, delta=0.01)

    @in_virtual_time
    async def test_late_read_is_hedged_and_its_node_is_avoided_until_a_probe_passes(self) -> None:
        await self.connect()
        self.latency["a"] = math.inf
        await self.bucket.get("k")
        self.assert_elapsed(0.021)
        await self.read_for(5)
        self.assertEqual(self.list_nodes().count("a"), 1)
        self.assertEqual(self.list_nodes("/readyz"), "aaaa")
        self.assertEqual(self.find("/readyz")[0].request.headers["prefer"], "allow-full")
        self.latency["a"] = 0.001
        await self.read_for(2)
        self.assertIn("a", self.list_nodes()[-3:])

    @in_virtual_time
    async def test_cancellation_counts_against_the_node(self) -> None:
        await self.connect()
        self.latency["a"] = math.inf
        for _ in range(9):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.1):
                    await self.put()
        self.assertEqual(self.list_nodes(), "abcbcbcbc")

    @in_virtual_time
    async def test_idle_client_sends_nothing_and_closing_ends_a_probe(self) -> None:
        await self.connect()
        self.latency["a"] = math.inf
        await self.bucket.get("k")
        await asyncio.sleep(60)
        self.assertEqual(self.list_nodes("/readyz"), "")
        self.began = self.now
        await self.bucket.get("k")
        await self.client.aclose()
        self.assertEqual(self.list_nodes("/readyz"), "a")
        self.assert_elapsed(0)

    @in_virtual_time
    async def test_node_that_passes_probes_but_serves_nothing_is_tried_less_often(self) -> None:
        await self.connect()
        self.replies["a"] = lambda request: Response(200) if request.url.path == "/readyz" else failure(503, "quorum_unreached")
        await self.read_for(17)
        times = [r.time for r in self.find() if r.node == "a"]
        self.assertEqual([int(later - earlier) for earlier, later in itertools.pairwise(times)], [1, 2, 4, 8])

    @in_virtual_time
    async def test_write_leaves_after_a_second_under_the_same_id(self) -> None:
        await self.connect()
        self.latency["a"] = self.latency["b"] = math.inf
        await self.put()
        self.assert_elapsed(2)
        self.assertEqual(self.list_headers("x-starling-attempt"), ["1", "2", "3"])
        self.assertEqual(len(set(self.list_headers("x-starling-write-id"))), 1)

    @in_virtual_time
    async def test_refused_retry_waits_for_the_first_attempt(self) -> None:
        for status, code in (409, "write_id_expired"), (412, "precondition"), (507, "disk_full"), (503, "overloaded"):
            self.latency["a"], self.replies = 0.001, {}
            await self.connect(attempts=2)
            self.latency["a"], self.replies["b"] = 3, mock.Mock(return_value=failure(status, code))
            await self.put()
            self.assertEqual(self.list_nodes(), "ab")

    @in_virtual_time
    async def test_final_refusal_of_a_retry_does_not_wait_for_the_first_attempt(self) -> None:
        refusal = {"code": "precondition", "message": "", "outcome": "not_applied", "final": True}
        await self.connect()
        self.latency["a"], self.replies["b"] = math.inf, lambda _: Response(412, json=refusal)
        with self.assertRaisesRegex(StarlingError, "precondition.*not_applied"):
            await self.put()
        self.assert_elapsed(1)

    @in_virtual_time
    async def test_final_refusal_in_a_batch_does_not_wait_for_the_first_attempt(self) -> None:
        answer = {"status": 412, "error": {"code": "precondition", "message": "", "outcome": "not_applied", "final": True}}
        await self.connect()
        self.latency["a"], self.replies["b"] = math.inf, lambda _: Response(200, json={"answers": [answer]})
        [result] = await self.client.batch([Put("b", "k", "v", if_match='"e"')])
        self.assertRegex(str(result.error), "precondition.*not_applied")
        self.assertLess(self.now - self.began, 2.1)

    @in_virtual_time
    async def test_batch_with_a_refused_id_waits_for_the_first_attempt(self) -> None:
        await self.connect()
        refusal = {"status": 409, "error": {"code": "write_id_expired", "message": "", "outcome": "not_applied"}}
        self.latency["a"], self.replies["b"] = 3, lambda _: Response(200, json={"answers": [refusal]})
        [result] = await self.client.batch([Put("b", "k", "v")])
        self.assertIsNone(result.error)
        first, second = (json.loads(r.request.content) for r in self.find("/v1/batch"))
        self.assertEqual(first, second)

    async def play(self, script: list[Reaction], request: Callable[[], Awaitable[object]], attempts: int) -> str:
        """Describe a request's result or outcome. The script has a reaction for each attempt, and its last one repeats.

        The node of each attempt is followed by "1" for a first attempt, and by "?" for one without a number.
        """
        await self.connect(attempts=attempts)
        played: list[str] = []

        async def handle(sent: Sent) -> Response:
            if sent.method == "GET":
                return succeed(sent)
            delay, response = script[min(len(played), len(script) - 1)]
            played.append(sent.node + {"1": "1", None: "?"}.get(sent.headers.get("x-starling-attempt"), ""))
            await asyncio.sleep(delay)
            return response

        with mock_network(handle):
            try:
                result = await request()
            except StarlingError as error:
                result = error.outcome
        return f"{result} at {self.now - self.began:.1f} after {' '.join(played)}"

    @in_virtual_time
    async def test_first_attempt_succeeds_only_once_no_retry_is_in_doubt(self) -> None:
        async def put() -> str | None:
            return (await self.bucket.put("k", "v", context=None)).context

        first, done = (1.5, Response(204, headers={"x-starling-context": "first"})), Response(204)
        silent, expired = (3600, done), Response(409, json={"code": "write_id_expired", "message": "", "outcome": "unknown"})
        lost, full = Response(504), Response(503, json={"code": "not_ready", "message": "", "outcome": "not_applied"})
        cases: list[tuple[str, list[Reaction], int, str]] = [
            ("the retry is silent", [silent, (0, done)], 8, "first at 1.5 after a1 b a"),
            ("no attempt is left", [silent, (0, done)], 2, "first at 1.5 after a1 b a"),
            ("the confirmation is silent", [(0.7, done), silent], 8, "first at 1.7 after a1 b a"),
            ("the confirmation is refused", [(0.7, done), (0, expired)], 8, "first at 1.7 after a1 b a"),
            ("both are refused", [(0.7, expired), (0, expired)], 8, "first at 1.7 after a1 b a"),
            ("all retries were refused", [(0, full)], 3, "first at 1.5 after a1 b c"),
            ("a retry was lost", [(0, lost), (0, expired), (0, done)], 8, "first at 1.5 after a1 b c a"),
            ("the attempts run out", [(0, lost), (0, full)], 2, "unknown at 1.5 after a1 b a"),
        ]
        for name, retries, attempts, expected in cases:
            with self.subTest(name):
                self.assertEqual(await self.play([first, *retries], put, attempts), expected)
        self.assertRegex(await self.play([first, silent], lambda: self.bucket.put("k", "v", context=None, write_id="id"), 8), r"a\? b\?$")

    @in_virtual_time
    async def test_batch_succeeds_only_once_no_retry_is_in_doubt(self) -> None:
        async def send() -> list[str | None]:
            return [r.error.code if r.error else None for r in await self.client.batch([Put("b", "k", "v"), Put("b", "l", "v")])]

        def respond(answer: dict[str, Any]) -> Response:
            return Response(200, json={"answers": [answer, {"status": 412, "error": {"code": "precondition", "message": ""}}]})

        applied, result = respond({"status": 204}), r"\[None, 'precondition'\]"
        expired = respond({"status": 409, "error": {"code": "write_id_expired", "message": ""}})
        unknown = respond({"status": 504, "error": {"code": "timeout", "message": ""}})
        for retries, attempts, expected in [
            ([applied], 2, f"{result} at 2.5 after a1 b$"),
            ([expired], 2, f"{result} at 2.5 after a1 b$"),
            ([unknown, applied], 2, f"{result} at 2.5 after a1 b a$"),
            ([unknown, expired], 2, "unknown at 2.5 after a1 b a$"),
            ([unknown, unknown, applied], 3, f"{result} at ... after a1 b a .$"),
        ]:
            with self.subTest(expected):
                self.assertRegex(await self.play([(2.5, applied), *((0, retry) for retry in retries)], send, attempts), expected)

    @in_virtual_time
    async def test_write_is_not_applied_if_both_attempts_are_refused(self) -> None:
        await self.connect()
        self.latency["a"] = 3
        self.replies["a"] = self.replies["b"] = lambda _: failure(412, "precondition")
        with self.assertRaises(StarlingError) as caught:
            await self.put()
        self.assertEqual((caught.exception.outcome, self.list_nodes()), ("not_applied", "ab"))

    @in_virtual_time
    async def test_overtaken_write_gets_no_new_id_and_an_unknown_outcome(self) -> None:
        await self.connect()
        self.latency["a"], self.replies["b"] = math.inf, lambda _: failure(409, "write_id_expired")
        with self.assertRaises(StarlingError) as caught:
            await self.put()
        error = caught.exception
        self.assertEqual((error.message, error.outcome, error.attempts), ("PUT /kv/b/k: write_id_expired", "unknown", 2))
        self.assertEqual(self.list_headers("x-starling-write-id"), [error.write_id] * 2)

    @in_virtual_time
    async def test_refusal_of_the_first_attempt_ends_a_read_but_not_a_write(self) -> None:
        await self.connect()
        self.latency |= {"a": 1.2, "b": 0.5}
        self.replies["a"] = lambda _: failure(412, "precondition")
        await self.put()
        self.latency["a"], self.latency["b"], self.replies = 0.001, 0.001, {}
        await self.connect()
        self.latency |= {"a": 0.1, "b": 0.5}
        self.replies["a"] = lambda _: failure(400, "bad_request")
        with self.assertRaises(StarlingError):
            await self.bucket.get("k")
        self.assert_elapsed(0.1)

    @in_virtual_time
    async def test_some_requests_stay_at_their_node(self) -> None:
        requests: list[tuple[dict[str, Any], Callable[[], Awaitable[object]]]] = [
            ({}, lambda: self.put("v" * 40_000)), ({}, lambda: anext(self.bucket.watch())), ({}, lambda: self.bucket.set_properties()),
            ({"attempts": 1}, lambda: self.bucket.get("k")), ({"steering": False}, lambda: self.bucket.get("k")),
        ]
        for settings, request in requests:
            self.latency["a"] = 0.001
            await self.connect(**settings)
            self.latency["a"] = 5
            with contextlib.suppress(StarlingError):  # The mock does not know bucket properties.
                await request()
            self.assertEqual(self.list_nodes("/"), "a")

    @in_virtual_time
    async def test_request_stays_at_a_node_that_serves_others(self) -> None:
        await self.connect()
        self.latency["a"] = 3
        write = asyncio.create_task(self.put())
        await asyncio.sleep(0.001)
        self.latency["a"] = 0.001
        while not write.done():
            await self.bucket.get("k")
            await asyncio.sleep(0.004)
        self.assertEqual([r.node for r in self.find() if r.request.method == "PUT"], ["a"])

    @in_virtual_time
    async def test_distant_cluster_gets_no_extra_requests(self) -> None:
        self.latency = dict.fromkeys("abc", 0.9)
        await self.connect(rounds=1)
        self.latency = dict.fromkeys("abc", 1.5)
        await self.read_for(1)
        await self.put()
        self.assertEqual(len(self.received), 11)

    @in_virtual_time
    async def test_no_request_moves_to_a_node_that_is_silent_too(self) -> None:
        await self.connect()
        self.latency = dict.fromkeys("abc", 3)
        await asyncio.gather(*(self.put() for _ in range(3)))
        self.assertEqual(self.list_nodes(), "abc")

    @in_virtual_time
    async def test_hedges_have_a_budget(self) -> None:
        await self.connect()
        self.latency["a"] = math.inf
        await asyncio.gather(*(self.bucket.get("k") for _ in range(450)))
        hedges = [r for r in self.find() if 0.01 < r.time - self.began < 0.9]
        self.assertEqual((len(hedges), len(self.find())), (100, 600))

    @in_virtual_time
    async def test_batch_of_reads_has_its_own_estimate(self) -> None:
        await self.connect()
        self.latency["a"] = math.inf
        await self.client.batch([Get("b", "k")])
        self.assert_elapsed(1)

    @in_virtual_time
    async def test_clock_sample_leaves_a_silent_node_as_unsent(self) -> None:
        await self.connect(rounds=0)
        self.latency["a"] = math.inf
        await self.put()
        self.assertLess(self.now - self.began, 2.1)
        self.assertEqual(self.list_headers("x-starling-attempt"), ["1"])

    @in_virtual_time
    async def test_failed_probe_lets_a_discovered_node_take_over(self) -> None:
        await self.connect("a", discovery=True)
        self.latency["a"] = math.inf
        await self.put()
        self.assertLess(self.now - self.began, 2.5)
        await self.read_for(10)
        self.assertEqual(self.list_nodes().count("a"), 1)
        self.latency["a"] = 0.001
        await self.read_for(2)
        self.assertEqual(self.list_nodes()[-1], "a")


class SyncSteeringTest(MockCluster):
    """Threads need real time, so these tests shorten the delays, and check only the order of events."""

    def setUp(self) -> None:
        super().setUp()
        self.enterContext(mock.patch.multiple("starling_kv._steering", _MIN_RETRY_DELAY=0.2, _FIRST_LATE_DELAY=0.1, _MIN_LATE_DELAY=0.1))

    def connect(self, silent: str = "a", **settings: Any) -> None:
        """Create a client that uses node a next. The silent nodes hold their requests until resumed is set."""

        def handle(request: Sent) -> Response:
            self.receive(request)
            if request.url.path == "/readyz":
                self.probes.append(threading.current_thread())
                self.probe_began.set()
            if request.node in silent and request.url.path != "/v1/livez":
                self.assertTrue(self.resumed.wait(20))
            return self.respond(request)

        self.received.clear()
        self.probes: list[threading.Thread] = []
        self.probe_began, self.resumed = threading.Event(), threading.Event()
        self.enterContext(mock_network(handle))
        self.client = self.enterContext(Client(["a:1", "b:1", "c:1"], discovery=False, **settings))
        self.addCleanup(self.resumed.set)
        self.bucket = self.client.bucket("b")

    def start_probe(self) -> None:
        while not self.probe_began.wait(0.01):
            self.bucket.get("k")

    def test_every_kind_of_request_leaves_a_silent_node(self) -> None:
        requests: dict[str, Callable[[], object]] = {
            "get": lambda: self.bucket.get("k"), "put": lambda: self.bucket.put("k", "v", context=None),
            "delete": lambda: self.bucket.delete("k"),
            "exclusive": lambda: self.bucket.put("k", "v", exclusive=True), "if_match": lambda: self.bucket.put("k", "v", if_match='"e"'),
            "batch": lambda: self.client.batch([Put("b", "k", "v")]), "atomic": lambda: self.client.atomic([Put("b", "k", "v")]),
        }
        for name, request in requests.items():
            with self.subTest(name):
                self.connect()
                request()
                first, second = (r.request for r in self.find("/v1") if r.request.url.path != "/v1/livez")
                self.assertEqual((first.node, second.node, first.content), ("a", "b", second.content))
                self.assertEqual(first.headers | ({} if name == "get" else {"x-starling-attempt": "2"}), second.headers)

    def test_write_leaves_two_silent_nodes(self) -> None:
        self.connect(silent="ab")
        write_id = self.bucket.put("k", "v", context=None).write_id
        self.assertEqual((self.list_nodes(), self.list_headers("x-starling-attempt")), ("abc", ["1", "2", "3"]))
        self.assertEqual(self.list_headers("x-starling-write-id"), [write_id] * 3)

    def test_refused_retry_waits_for_the_first_attempt(self) -> None:
        def refuse(_: Sent) -> Response:
            threading.Timer(0.05, self.resumed.set).start()
            return failure(412, "precondition")

        self.connect()
        self.replies |= {"a": lambda _: Response(204, headers={"etag": "first"}), "b": refuse}
        self.assertEqual(self.bucket.put("k", "v", exclusive=True).etag, "first")

    def test_first_attempt_is_confirmed_while_its_retry_is_in_doubt(self) -> None:
        def hold(request: Sent) -> Response:
            self.resumed.set()
            self.assertTrue(is_over.wait(20))
            return succeed(request)

        is_over = threading.Event()
        self.connect(attempts=2)
        self.addCleanup(is_over.set)
        self.replies["b"] = hold
        self.bucket.put("k", "v", context=None)
        self.assertEqual((self.list_nodes(), self.list_headers("x-starling-attempt")), ("aba", ["1", "2", "3"]))

    def test_token_function_runs_in_the_callers_thread_during_a_race(self) -> None:
        self.connect(token=lambda: str(threading.get_ident()), allow_token_over_http=True)
        self.replies["b"] = mock.Mock(side_effect=[failure(401, "no_access"), Response(204)])
        self.bucket.put("k", "v", context=None)
        self.assertEqual(self.list_headers("authorization"), [f"Bearer {threading.get_ident()}"] * 3)

    def test_steering_can_be_turned_off(self) -> None:
        self.connect(steering=False)
        threading.Timer(0.3, self.resumed.set).start()
        for _ in range(4):
            self.bucket.get("k")
        self.assertEqual(self.list_nodes("/"), "abca")

    def test_callers_do_not_wait_for_a_probe(self) -> None:
        self.connect()
        self.start_probe()
        for _ in range(6):
            self.bucket.get("k")
        self.assertEqual(self.list_nodes().count("a"), 1)
        probe = self.probes[0]
        self.assertTrue(probe.is_alive() and probe.daemon)
        self.resumed.set()
        probe.join()
        self.bucket.get("k")
        self.assertEqual(self.list_nodes()[-1], "a")

    def test_child_neither_relies_on_nor_waits_for_the_probe_of_its_parent(self) -> None:
        def check() -> None:
            self.probe_began, self.resumed = threading.Event(), threading.Event()
            self.start_probe()
            self.resumed.set()
            self.client.close()
            self.assertFalse(self.probes[-1].is_alive())

        self.connect()
        self.start_probe()
        child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
        child.start()
        child.join(30)
        self.assertEqual(child.exitcode, 0)
