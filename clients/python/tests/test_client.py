"""These tests use a mock network, for the cases that clients/scenarios cannot produce with a real cluster."""

import asyncio
import gzip
import itertools
import json
import pickle
import ssl
import time
import unittest
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from email.utils import formatdate
from functools import partial
from typing import Any, assert_type
from unittest import mock

from mocks import LOST, REFUSED, Response, Sent, mock_network
from starling_kv import AsyncBucket, AsyncClient, Bucket, Client, Entry, Put, StarlingError, Value


def failure(status: int, code: str, **headers: str) -> Response:
    return Response(status, json={"code": code, "message": code}, headers={k.replace("_", "-"): v for k, v in headers.items()})


def found(content: bytes = b"", headers: dict[str, str] | None = None) -> Response:
    return Response(200, content=content, headers={"x-starling-context": "c", **(headers or {})})


class ClientTest(unittest.TestCase):
    def setUp(self) -> None:
        self.sleep = self.enterContext(mock.patch("time.sleep"))

    def connect(self, *replies: Response | Exception, endpoint: str = "localhost:1", **settings: Any) -> Bucket:
        self.respond = mock.Mock(side_effect=replies)
        self.enterContext(mock_network(lambda request: Response(200) if request.url.path == "/v1/livez" else self.respond(request)))
        self.client = self.enterContext(Client(endpoint, **{"discovery": False, **settings}))
        return self.client.bucket("b")

    @property
    def sent(self) -> list[Sent]:
        return [call.args[0] for call in self.respond.call_args_list]

    def assert_headers(self, name: str, *values: str | None) -> None:
        self.assertEqual([request.headers.get(name) for request in self.sent], list(values))

    def assert_fails(self, request: Callable[[], object], code: str, outcome: str | None = None) -> None:
        with self.assertRaises(StarlingError) as caught:
            request()
        error = pickle.loads(pickle.dumps(caught.exception))
        self.assertEqual((error.code, error.outcome), (code, outcome))

    def test_only_sent_attempts_with_a_generated_id_are_numbered(self) -> None:
        bucket = self.connect(REFUSED, LOST, Response(204), Response(204))
        write_id = bucket.put("k", "v", context=None).write_id
        bucket.put("k", "v", context=None, write_id=write_id)
        self.assert_headers("x-starling-attempt", "1", "1", "2", None)
        self.assert_headers("x-starling-write-id", *[write_id] * 4)

    def test_retry_that_a_full_key_refuses_is_repeated_and_keeps_the_doubt(self) -> None:
        full = Response(503, json={"code": "not_ready", "message": "", "outcome": "not_applied"})
        bucket = self.connect(Response(504), *[full] * 5, attempts=3)
        self.assert_fails(lambda: bucket.put("k", "v", context=None), "not_ready", "unknown")
        self.assert_fails(lambda: bucket.put("k", "v", context=None), "not_ready", "not_applied")
        self.assert_headers("x-starling-attempt", *"123123")

    def test_lone_value_in_the_form_of_siblings_has_the_default_type(self) -> None:
        listed = Response(300, json={"siblings": [{"value": "dg=="}]}, headers={"x-starling-context": "c"})
        value = self.connect(listed).get_one("k")
        self.assertEqual((value.data, value.content_type), (b"v", "application/octet-stream"))

    def test_write_id_is_a_uuid_of_version_7_with_the_current_time(self) -> None:
        bucket = self.connect(*[Response(204)] * 50)
        for text in (str(bucket.put("k", "v", overwrite=True).write_id) for _ in range(50)):
            write_id = uuid.UUID(text)
            self.assertEqual((str(write_id), write_id.variant, write_id.version), (text, uuid.RFC_4122, 7))
            self.assertAlmostEqual(write_id.time / 1000, time.time(), delta=60)

    def test_modification_time_is_parsed_in_every_month(self) -> None:
        times = [datetime(2027, month, 28, 23, 59, 1, tzinfo=UTC) for month in range(1, 13)]
        bucket = self.connect(*(found(headers={"last-modified": formatdate(t.timestamp(), usegmt=True)}) for t in times))
        self.assertEqual([bucket.get_one("k").modified for _ in times], times)

    def test_duration_strings_are_sent_without_days(self) -> None:
        counter = self.connect(*[Response(200, json={"value": 1})] * 3).counter("k")
        for ttl in "1d12h", "1.5d", "90":
            counter.add(1, ttl=ttl, timeout="2s")
        for ttl in "", "30 days", "1d12", "never":
            self.assertRaisesRegex(ValueError, "invalid duration", counter.add, 1, ttl=ttl)
        self.assertEqual([request.url.query["ttl"] for request in self.sent], ["129600000ms", "129600000ms", "90000ms"])

    def test_iteration_requests_only_what_its_limit_needs(self) -> None:
        pages = [{"keys": ["a"], "next": "1"}, {"keys": [], "next": "2"}, {"keys": ["b", "c"], "next": "3"}]
        bucket = self.connect(*(Response(200, json=page) for page in pages))
        self.assertEqual([entry.key for entry in bucket.query("i", limit=3, values=False)], ["a", "b", "c"])
        self.assertEqual(list(bucket.keys(limit=0)), [])
        self.assertEqual([(r.url.query["limit"], r.url.query.get("after")) for r in self.sent], [("3", None), ("2", "1"), ("2", "2")])

    def test_arguments_that_would_select_other_keys_are_refused(self) -> None:
        bucket: Any = self.connect()
        self.assertRaises(ValueError, bucket.query_page, "i", equals=None)
        self.assertRaises(TypeError, bucket.query_page, "i", equals=True)
        self.assertRaises(ValueError, bucket.query_page, "")
        self.assertRaises(ValueError, bucket.delete_prefix, "")
        self.assertRaises(TypeError, bucket.delete_prefix, "a", limit=1)
        self.assertRaises(ValueError, bucket.patch, "k", {"a": 1}, if_match=None)
        self.assertEqual(self.sent, [])

    def test_creation_of_a_unique_index_outlasts_the_attempts(self) -> None:
        building = failure(503, "not_ready")
        bucket = self.connect(building, building, Response(200, json={"name": "i"}), building, attempts=1)
        bucket.create_index("i", "/a", unique=True)
        self.assert_fails(lambda: bucket.create_index("i", "/a", unique=True, timeout=0), "not_ready")

    def test_waiting_for_a_unique_index_reports_its_duplicates(self) -> None:
        index = {"name": "i", "json": "/a", "type": "string", "unique": True, "progress": 1}
        refusals = failure(503, "not_ready"), failure(403, "lacks_role"), failure(409, "taken")
        bucket = self.connect(*(r for refusal in refusals for r in (Response(200, json={"indexes": [index]}), refusal)), attempts=1)
        self.assert_fails(lambda: bucket.wait_for_index("i"), "taken")

    def test_failure_after_a_deleted_page_has_an_unknown_outcome(self) -> None:
        refused = failure(403, "lacks_role")
        bucket = self.connect(refused, Response(200, json={"deleted": 1, "next": "a"}), refused)
        self.assert_fails(lambda: bucket.delete_prefix("a"), "lacks_role", "not_applied")
        self.assert_fails(lambda: bucket.delete_prefix("a"), "lacks_role", "unknown")

    def test_rejected_token_is_renewed_once(self) -> None:
        rejected = failure(401, "no_access")
        bucket = self.connect(rejected, found(), rejected, rejected, token=iter("abc").__next__, attempts=1)
        bucket.get("k")
        self.assert_fails(lambda: bucket.get("k"), "no_access")
        self.assert_headers("authorization", "Bearer a", "Bearer b", "Bearer b", "Bearer c")

    def test_only_a_final_refusal_settles_an_earlier_attempt(self) -> None:
        for final, outcome in (False, "unknown"), (True, "not_applied"):
            refusal = Response(412, json={"code": "precondition", "message": "", "outcome": "not_applied", "final": final})
            bucket = self.connect(LOST, refusal)
            self.assert_fails(partial(bucket.put, "k", "v", context=None), "precondition", outcome)

    def test_failing_token_function_keeps_the_outcome(self) -> None:
        bucket = self.connect(LOST, failure(401, "no_access"), token=["a"].pop)
        self.assert_fails(lambda: bucket.counter("k").add(1), "token_unavailable", "unknown")

    def test_plain_http_to_another_machine_carries_the_token_only_if_allowed(self) -> None:
        self.connect(found(), endpoint="http://db.invalid/", token="t", allow_token_over_http=True).get("k")
        self.assert_headers("authorization", "Bearer t")
        bucket = self.connect(found(), Response(401), endpoint="http://db.invalid/proxy/", token="t")
        bucket.get("...")
        self.assertRaisesRegex(StarlingError, "no_access.*use HTTPS.*allow_token_over_http", bucket.get, "k")
        self.assert_headers("authorization", None, None)
        self.assertEqual(self.sent[0].url.raw_path, "/proxy/v1/kv/b/%2E%2E%2E")

    def test_discovered_address_must_lead_to_the_expected_node(self) -> None:
        def roster(cluster: str, node: str) -> Response:
            nodes = [{"name": "n2", "client_addr": "localhost:2", "member": True}, {"name": "n3", "member": True}]
            return Response(200, json={"cluster_id": cluster, "node": node, "nodes": nodes})

        for cluster, node, port in ("c", "n2", 2), ("other", "n2", 1), ("c", "n9", 1):
            replies = roster("c", "n1"), failure(503, "not_ready"), roster(cluster, node), found(), found()
            self.connect(*replies, discovery=True).get("k")
            self.assertEqual(str(self.sent[-1].url), f"http://localhost:{port}/v1/kv/b/k")

    def test_derived_token_turns_discovery_off(self) -> None:
        self.connect(found(), discovery=True, token="sd_x").get("k")
        self.assertEqual([request.url.path for request in self.sent], ["/v1/kv/b/k"])

    def test_retry_after_delays_the_next_attempt(self) -> None:
        self.connect(failure(429, "over_rate", retry_after="3600"), found()).get("k")
        self.assertAlmostEqual(self.sleep.call_args.args[0], 30, delta=15)

    def test_retry_after_delays_other_requests_only_if_the_node_is_busy(self) -> None:
        for code, is_delayed in ("quorum_unreached", False), ("overloaded", True), ("not_ready", True):
            self.sleep.reset_mock()
            bucket = self.connect(failure(503, code, retry_after="30"), found(), attempts=1)
            self.assertRaises(StarlingError, bucket.get, "k")
            bucket.get("other")
            self.assertEqual(self.sleep.called, is_delayed, code)

    def test_proxy_page_is_neither_a_missing_key_nor_a_successful_write(self) -> None:
        bucket = self.connect(*(Response(status, b"<h1>") for status in (404, 200, 200)))
        self.assert_fails(lambda: bucket.get("k"), "bad_response")
        self.assert_fails(lambda: bucket.put("k", "v", overwrite=True), "bad_response", "unknown")
        self.assert_fails(lambda: bucket.counter("k").add(1), "bad_response", "unknown")

    def test_json_page_of_a_proxy_is_a_bad_response(self) -> None:
        bucket = self.connect(*(Response(200, json={"status": "ok"}) for _ in range(20)))
        counter, items = bucket.counter("k"), bucket.set("k")
        others: list[Callable[[], object]] = [
            counter.get, items.count, bucket.info, bucket.set_properties, bucket.delete_properties, self.client.buckets,
            bucket.keys().__next__, bucket.entries().__next__, bucket.watch().__next__, items.items().__next__,
            lambda: items.has("a"), lambda: bucket.expires("k"),
            lambda: self.client.derive_token(role="read", bucket="b", prefix="p", ttl=60),
        ]
        writes: list[Callable[[], object]] = [
            counter.delete, lambda: counter.add(1), lambda: counter.set(1), lambda: items.add("a"), lambda: bucket.expire("k", 1),
        ]
        for request in others + writes:
            self.assert_fails(request, "bad_response", "unknown" if request in writes else None)

    def test_value_is_returned_as_stored(self) -> None:
        data = gzip.compress(b"v")
        [sibling] = self.connect(found(data, {"content-encoding": "gzip"})).get("k").siblings
        self.assertEqual((sibling.data, sibling.content_encoding), (data, "gzip"))

    def test_invalid_input_is_rejected_before_anything_is_sent(self) -> None:
        bucket = self.connect()
        self.assertRaises(ValueError, bucket.get, "")
        self.assertRaises(TypeError, bucket.put, "k", 5)
        self.assertRaises(ValueError, bucket.put, "k", Value("v", meta={"a": "b\nc"}), overwrite=True)
        self.assertRaises(ValueError, bucket.put, "k", "v", context=None, if_match=None)
        self.assertRaises(ValueError, self.client.atomic, [Put("b", "k", "v", if_match=None)])
        self.assertRaises(ValueError, bucket.counter("k").add, float("nan"))
        self.assertRaises(TypeError, bucket.set("k").change, add="milk")
        self.assertEqual(self.sent, [])
        for endpoint in "", "db", "db:port", "a:1,b:2", "redis://db:1":
            self.assertRaisesRegex(ValueError, "host:port", Client, endpoint)
        self.assertRaisesRegex(ValueError, "https", Client, "localhost:1", tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))

    def test_batch_repeats_only_its_failed_requests(self) -> None:
        failed = [{"status": 503, "error": {"code": "overloaded", "message": "", "outcome": o}} for o in ("unknown", "not_applied")]
        self.connect(Response(200, json={"answers": [{"status": 204}, *failed]}), failure(403, "lacks_role"))
        results = self.client.batch(Put("b", key, "v") for key in "abc")
        self.assertEqual([r.error and r.error.outcome for r in results], [None, "unknown", "not_applied"])
        first, second = (json.loads(request.content)["requests"] for request in self.sent)
        self.assertEqual(second, first[1:])
        self.assert_headers("x-starling-attempt", "1", "2")

    def test_batch_repeats_writes_with_refused_ids_as_first_attempts(self) -> None:
        done, expired = {"status": 204}, {"status": 409, "error": {"code": "write_id_expired", "message": "", "outcome": "not_applied"}}
        unknown = {"status": 504, "error": {"code": "timeout", "message": ""}}
        self.connect(*(Response(200, json={"answers": answers}) for answers in ([done, unknown, expired], [expired], [done], [done])))
        self.assertEqual([r.error for r in self.client.batch(Put("b", key, "v") for key in "abc")], [None] * 3)
        self.assert_headers("x-starling-attempt", "1", "1", "1", "2")
        ids = [write["write_id"] for request in self.sent for write in json.loads(request.content)["requests"]]
        self.assertEqual([ids.index(write_id) for write_id in ids], [0, 1, 2, 3, 4, 1])

    def test_listing_continues_after_an_empty_page_but_not_for_ever(self) -> None:
        page = Response(200, json={"keys": ["b"], "next": "b"})
        keys = self.connect(Response(200, json={"keys": [], "next": "a"}), page, page).keys()
        self.assertEqual(next(keys), "b")
        self.assert_fails(lambda: next(keys), "bad_response")

    def test_watch_outlasts_an_outage_and_catches_up_after_a_reset(self) -> None:
        kinds = ["synced", "reset", "future", "synced"]
        pages = [Response(200, json={"events": [{kind: True}], "cursor": str(i)}) for i, kind in enumerate(kinds)]
        events = self.connect(REFUSED, *pages, attempts=1).watch(from_now=True)
        with self.assertLogs("starling_kv"):
            self.assertEqual([event.type for event in itertools.islice(events, 3)], ["synced", "reset", "synced"])
        queries = [request.url.without_query_params("wait").query_string for request in self.sent[1:]]
        self.assertEqual(queries, ["from=now&synced=true", "since=0", "since=1&synced=true", "since=2&synced=true"])

    def test_watch_does_not_go_back_in_time_after_a_large_value(self) -> None:
        page = {"events": [{"key": "k", "values": [{"length": 5000}]}, {"key": "k", "values": [{"data": "old"}]}], "cursor": "end"}
        events = self.connect(Response(200, json=page), found(b"new")).watch(cursor="start")
        self.assertEqual([(e.siblings[0].text, e.cursor) for e in itertools.islice(events, 2)], [("new", "start"), ("new", "end")])

    def test_session_keeps_the_largest_token_and_only_its_own_requests_carry_it(self) -> None:
        replies = failure(504, "timeout", x_starling_session="s2"), failure(404, "not_found", x_starling_session="s1")
        bucket = self.connect(found(), *replies, found(), discovery=True)
        session = self.client.session()
        session.bucket("b").get("k")
        bucket.get("k")
        self.assert_headers("x-starling-session", None, "new", "s2", None)
        self.assertEqual(session.token, "s2")

    def test_all_attempts_of_a_write_send_the_same_session_token(self) -> None:
        refused = {"answers": [{"status": 503, "error": {"code": "overloaded", "message": ""}}]}
        replies = Response(200, json=refused), Response(200, json={"answers": [{"status": 204}]})
        self.connect(failure(504, "timeout", x_starling_session="s2"), *replies)
        self.client.session("s1").batch([Put("b", "k", "v")])
        self.assert_headers("x-starling-session", "s1", "s1", "s1")

    def test_neither_an_error_page_nor_a_token_without_access_is_kept(self) -> None:
        bucket = self.connect(failure(403, "lacks_role"), found(), token=["ann", "bob", "<html>\n</html>"].pop)
        self.assert_fails(lambda: bucket.get("k"), "lacks_role")
        bucket.get("k")
        self.assert_headers("authorization", "Bearer bob", "Bearer ann")

    def test_early_write_id_is_replaced_only_if_no_attempt_may_have_been_applied(self) -> None:
        refused = failure(409, "write_id_expired", date=formatdate(time.time() - 100, usegmt=True))
        bucket = self.connect(refused, LOST, refused)
        self.assert_fails(lambda: bucket.counter("k").add(1), "write_id_expired", "unknown")
        self.assert_headers("x-starling-attempt", "1", "1", "2")
        first, second, third = (int(r.headers["x-starling-write-id"].replace("-", "")[:12], 16) for r in self.sent)
        self.assertAlmostEqual(first - second, 100_000, delta=10_000)
        self.assertEqual(second, third)


class AsyncClientTest(unittest.IsolatedAsyncioTestCase):
    async def test_cancellation_is_not_retried(self) -> None:
        async def respond(request: Sent) -> Response:
            tokens.append(request.headers["authorization"])
            task.cancel()
            return await asyncio.sleep(1, found())

        tokens: list[str] = []
        self.enterContext(mock_network(respond))
        async with AsyncClient("localhost:1", token=mock.AsyncMock(return_value="t"), discovery=False) as client:
            task = asyncio.create_task(client.bucket("b").get("k"))
            with self.assertRaises(asyncio.CancelledError):
                await task
        self.assertEqual(tokens, ["Bearer t"])


async def check_types(blocking: Bucket, concurrent: AsyncBucket) -> None:
    """Only mypy checks this function. It reports an ignored error that does not occur."""
    assert_type(blocking.get("k", r="all"), Entry)
    assert_type(await concurrent.get("k", r=1), Entry)
    assert_type(list(blocking.keys()), list[str])
    assert_type([item async for item in concurrent.sorted_set("k").items()], list[tuple[str, float]])
    blocking.get("k", r="most")  # type: ignore[arg-type]
    blocking.get("k", ttl=1)  # type: ignore[call-arg]
    blocking.sorted_set("k").set({"a": "b"})  # type: ignore[dict-item]
