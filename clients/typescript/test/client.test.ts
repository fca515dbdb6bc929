// These tests use a mock of fetch, for the cases that clients/scenarios cannot produce with a real cluster.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import { brotliCompressSync, gzipSync } from "node:zlib";
import { Client, type ClientOptions, json, type StarlingError, type Value } from "../src/index.js";
import { detectSizeLimit } from "../src/proxies.js";

type Sent = { url: URL; headers: Headers; body: string; signal: AbortSignal };

function connect(respond: (request: Sent) => Response | Promise<Response>, options: ClientOptions = {}, endpoint = "localhost:1") {
  const sent: Sent[] = [];
  const fetch = async (url: string, { headers, body, signal }: RequestInit) => {
    if (url.endsWith("/livez")) return new Response("ok", { headers: { date: new Date().toUTCString() } });
    sent.push({ url: new URL(url), headers: headers as Headers, body: new TextDecoder().decode(body as Uint8Array), signal: signal! });
    return respond(sent.at(-1)!);
  };
  const client = new Client(endpoint, { ...options, fetch });
  return { client, bucket: client.bucket("b"), sent };
}

const failure = (status: number, code: string, headers = {}) => Response.json({ code, message: code }, { status, headers });
const found = (body: BodyInit = "v", headers = {}) => new Response(body, { headers: { "x-starling-context": "c", ...headers } });
const written = () => new Response(null, { status: 204 });
const hang = ({ signal }: Sent) => new Promise<Response>((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));
const message = (id: string, event: object) => `id: ${id}\ndata: ${JSON.stringify(event)}\n\n`;

test("write IDs follow the server's clock, also after the local clock is set", async () => {
  let skew = 0;
  const { bucket } = connect(written, { now: () => Date.now() + skew });
  for (skew of [3_600_000, -90_000, 0]) {
    const before = Date.now();
    const { writeId } = await bucket.put("k", "v", { blind: true });
    const time = parseInt(writeId.replace("-", "").slice(0, 12), 16);
    const elapsed = Date.now() - before;
    assert.ok(time >= before && time <= before + 2 * elapsed + (skew ? 1001 : 0), `skew ${skew}: the ID is ${time - before} ms ahead`);
  }
});

test("only the attempts with a generated ID are numbered", async () => {
  const replies = [failure(504, "timeout"), written(), written()];
  const { bucket, sent } = connect(() => replies.shift()!);
  const { writeId } = await bucket.put("k", "v", { context: undefined });
  await bucket.put("k", "v", { context: undefined, writeId });
  assert.deepEqual(sent.map((r) => r.headers.get("x-starling-attempt")), ["1", "2", null]);
  assert.deepEqual(sent.map((r) => r.headers.get("x-starling-write-id")), [writeId, writeId, writeId]);
});

test("a retry that a full key refuses is repeated, and keeps the doubt", async () => {
  const replies = [failure(504, "timeout")];
  const full = () => Response.json({ code: "not_ready", message: "", outcome: "not_applied" }, { status: 503 });
  const { bucket } = connect(() => replies.shift() ?? full(), { attempts: 3 });
  for (const outcome of ["unknown", "not_applied"]) {
    await assert.rejects(bucket.put("k", "v", { context: undefined }), { code: "not_ready", outcome, attempts: 3 });
  }
});

test("concurrent requests share one new token, and a second rejection is final", async () => {
  let calls = 0;
  let valid = "Bearer t2";
  const respond = ({ headers }: Sent) => (headers.get("authorization") === valid ? found() : failure(401, "no_access"));
  const { bucket } = connect(respond, { token: async () => `t${++calls}`, attempts: 1 });
  await Promise.all([bucket.get("a"), bucket.get("b"), bucket.get("c")]);
  assert.equal(calls, 2);
  valid = "";
  await assert.rejects(bucket.get("a"), { code: "no_access" });
  assert.equal(calls, 3);
});

test("a failing token function sends nothing", async () => {
  const { bucket } = connect(written, { token: () => Promise.reject(new Error("offline")), attempts: 2 });
  await assert.rejects(bucket.counter("k").add(1), { code: "token_unavailable", outcome: "not_applied", retryable: true, attempts: 2 });
});

test("plain HTTP to another machine carries the token only if that is allowed", async () => {
  const allowed = connect(() => found(), { token: "t", allowTokenOverHttp: true }, "http://db.invalid/");
  await allowed.bucket.get("k");
  assert.equal(allowed.sent[0].headers.get("authorization"), "Bearer t");
  const replies = [found(), new Response(null, { status: 401 })];
  const { bucket, sent } = connect(() => replies.shift()!, { token: "t" }, "http://db.invalid/proxy/");
  await bucket.get("k");
  await assert.rejects(bucket.get("k"), { code: "no_access", message: /use HTTPS.*allowTokenOverHttp/ });
  assert.deepEqual(sent.map((r) => r.headers.get("authorization")), [null, null]);
  assert.equal(sent[0].url.pathname, "/proxy/v1/kv/b/k");
});

test("a document with a field named data is refused, and a value with attributes is not", async () => {
  const { client, bucket, sent } = connect(({ body }) => (body ? written() : found("v", { etag: `"e"` })));
  for (const value of [{ id: 7, data: "x" }, { data: "x" }, { data: "x", expires: "soon" }, { data: "x", meta: { page: {} } }] as Value[]) {
    const refusal = { code: "bad_request", message: /use json\(\)/ };
    await assert.rejects(bucket.put("k", value, { blind: true }), refusal);
    await assert.rejects(bucket.update("k", () => value), refusal);
    await assert.rejects(client.batch([{ op: "put", bucket: "b", key: "k", value }]), refusal);
  }
  const sibling = await bucket.getOne("k");
  for (const value of [sibling, { ...sibling, meta: { a: "b" } }, { data: "v", contentType: "text/plain" }]) {
    await bucket.put("k", value, { blind: true });
  }
  assert.deepEqual(sent.map(({ body }) => body).filter(Boolean), ["v", "v", "v"]);
});

test("a discovered address is used only if it leads to the expected node", async () => {
  for (const [cluster, node, isUsed] of [["c", "n2", true], ["other", "n2", false], ["c", "n9", false]] as const) {
    const nodes = [{ name: "n2", client_addr: "localhost:2", member: true }];
    const { bucket, sent } = connect(({ url }) => {
      if (url.pathname !== "/v1/cluster") return url.port === "1" ? failure(503, "not_ready") : found();
      return Response.json(url.port === "1" ? { cluster_id: "c", node: "n1", nodes } : { cluster_id: cluster, node, nodes });
    }, { discovery: true, attempts: 2 });
    await (isUsed ? bucket.get("k") : assert.rejects(bucket.get("k"), { code: "not_ready" }));
    assert.equal(sent.some(({ url }) => url.href === "http://localhost:2/v1/kv/b/k"), isUsed);
  }
});

test("a derived token turns discovery off", async () => {
  const { bucket, sent } = connect(() => found(), { discovery: true, token: () => "sd_x" });
  await bucket.get("k");
  assert.deepEqual(sent.map((r) => r.url.pathname), ["/v1/kv/b/k"]);
});

test("an aborted write has an unknown outcome once it was sent", async () => {
  const controller = new AbortController();
  const { bucket } = connect((request) => (queueMicrotask(() => controller.abort()), hang(request)));
  for (const outcome of ["unknown", "not_applied"]) {
    await assert.rejects(bucket.counter("k").add(1, { signal: controller.signal }), { code: "aborted", outcome });
  }
});

test("only a final refusal settles an earlier attempt", async () => {
  for (const [final, outcome] of [[false, "unknown"], [true, "not_applied"]]) {
    const refusal = Response.json({ code: "precondition", message: "", outcome: "not_applied", final }, { status: 412 });
    const replies = [failure(504, "timeout"), refusal];
    const { bucket } = connect(() => replies.shift()!);
    await assert.rejects(bucket.counter("k").add(1), { code: "precondition", outcome });
  }
});

test("a node that hangs is given up", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const { bucket } = connect((request) => (queueMicrotask(() => t.mock.timers.tick(10_000)), hang(request)), { attempts: 1 });
  await assert.rejects(bucket.counter("k").add(1), { code: "unreachable", outcome: "unknown" });
});

test("Retry-After delays the next attempt", async () => {
  const { bucket, sent } = connect(() => failure(429, "over_rate", { "retry-after": "30" }));
  await assert.rejects(bucket.get("k", { signal: AbortSignal.timeout(200) }), { code: "aborted" });
  assert.equal(sent.length, 1);
});

test("a proxy's page is neither a missing key nor a successful write", async () => {
  await assert.rejects(connect(() => new Response("<h1>", { status: 404 })).bucket.get("k"), { code: "bad_response" });
  const { bucket } = connect(() => new Response("<h1>"));
  await assert.rejects(bucket.put("k", "v", { blind: true }), { code: "bad_response", outcome: "unknown" });
  await assert.rejects(bucket.counter("k").add(1), { code: "bad_response", outcome: "unknown" });
});

test("invalid input is rejected before anything is sent", async () => {
  const { client, bucket, sent } = connect(written);
  for (const request of [
    () => bucket.get(""),
    () => bucket.delete(".."),
    () => bucket.put("k", { items: [] } as never),
    () => bucket.put("k", { data: "v", meta: { a: "b\nc" } }, { blind: true }),
    () => bucket.put("k", "v", { ifMatch: undefined }),
    () => client.batch([{ op: "put", bucket: "b", key: "k", value: "v", ifMatch: undefined }]),
    () => bucket.counter("k").add(NaN),
    () => bucket.put("k", "v", { if_match: "e" } as never),
    () => bucket.counter("k").add(1, { ifMatch: "e" } as never),
    () => client.bucket("a/b").get("k"),
  ]) await assert.rejects(request, { code: "bad_request" });
  assert.deepEqual(sent, []);
  for (const endpoint of ["", "db", "db:port", "a:1,b:2", "redis://db:1"]) assert.throws(() => new Client(endpoint), /host:port/);
});

test("a condition or write ID that a write would drop is rejected", async () => {
  const { client, bucket, sent } = connect(written);
  const put = { op: "put", bucket: "b", key: "k", value: "v" };
  const requests: [string, (options: never) => Promise<unknown>, unknown][] = [
    ['"exclusive"', (options) => bucket.counter("k").set(1, options), { exclusive: true }],
    ["keepTTL applies only to update", (options) => bucket.counter("k").add(1, options), { ttl: 1000, keepTTL: true }],
    ["must be an object", (options) => bucket.set("k").add(["a"], options), 1000],
    ["invalid duration", (options) => bucket.set("k").add(["a"], options), { ttl: "30 days" }],
    ['"exclusive"', (request) => client.batch([request]), { ...put, exclusive: true }],
    ['"writeId"', (request) => client.atomic([request]), { ...put, writeId: "id" }],
  ];
  for (const [message, request, options] of requests) {
    await assert.rejects(request(options as never), { code: "bad_request", message: new RegExp(message) });
  }
  assert.deepEqual(sent, []);
});

test("any other dropped option gets one warning, and the request is sent", async (t) => {
  const warn = t.mock.method(console, "warn", () => undefined);
  const put = { op: "put", bucket: "b", key: "k", value: "v" };
  const requests: [string, (options: never) => Promise<unknown>, unknown][] = [
    ['"TTL": write ttl', (options) => bucket.put("k", "v", options), { TTL: 1000 }],
    ['"ttl"', (changes) => bucket.set("k").change(changes), { add: ["a"], ttl: 1000 }],
    ['"ttl"', (options) => client.batch([put as never], options), { ttl: 1000 }],
    ['"keepTTL"', (options) => bucket.put("k", "v", options), { keepTTL: true }],
    ['"prefix"', (options) => bucket.delete("k", options), { prefix: "a" }],
    ['"expires"', (options) => bucket.hash("k").set({ a: "1" }, options), { expires: 1000 }],
    ['"exact"', (options) => bucket.counter("k").get(options), { exact: true }],
    ['"reverse"', (options) => bucket.set("k").items(options).next(), { reverse: true }],
    ['"min"', (options) => bucket.sortedSet("k").count(options), { min: 1 }],
    ['"offset"', (options) => bucket.keys(options).next(), { offset: 1 }],
    ['"since"', (options) => bucket.watch(options).next(), { since: "c" }],
  ];
  const { client, bucket, sent } = connect(() => Response.json({ code: "forbidden", message: "no" }, { status: 403 }));
  for (const [i, [message, request, options]] of requests.entries()) {
    await assert.rejects(request(options as never), { code: "forbidden" });
    await assert.rejects(request(options as never), { code: "forbidden" });
    assert.equal(warn.mock.callCount(), i + 1);
    assert.match(String(warn.mock.calls[i].arguments[0]), new RegExp(message));
  }
  assert.equal(sent.length, 2 * requests.length);
});

test("an iteration requests only what its limit needs", async () => {
  const pages = [{ keys: ["a"], next: "1" }, { keys: [], next: "2" }, { keys: ["b", "c"], next: "3" }];
  const { bucket, sent } = connect(() => Response.json(pages.shift()));
  const keys = [];
  for await (const { key } of bucket.query("i", { limit: 3, values: false })) keys.push(key);
  assert.deepEqual(keys, ["a", "b", "c"]);
  assert.ok((await bucket.keys({ limit: 0 }).next()).done);
  assert.deepEqual(sent.map(({ url }) => url.search), ["?index=i&limit=3", "?index=i&after=1&limit=2", "?index=i&after=2&limit=2"]);
});

test("arguments that would select other keys, or change other fields, are refused", async () => {
  const { bucket, sent } = connect(written);
  for (const request of [
    () => bucket.queryPage("i", { equals: undefined }),
    () => bucket.queryPage("i", { equals: null as never }),
    () => bucket.queryPage("i", { equal: "a" } as never),
    () => bucket.createIndex("i", { json: "/a", uniq: true } as never),
    () => bucket.deletePrefix(""),
    () => bucket.deletePrefix("a", { end: "ab" } as never),
    () => bucket.patch("k", { a: NaN }),
    () => bucket.patch("k", json({ a: 1 })),
    () => bucket.patch("k", { a: 1 }, { ifMatch: undefined }),
  ]) {
    await assert.rejects(request, { code: "bad_request" }, String(request));
  }
  assert.deepEqual(sent, []);
});

test("a bigint is stored as an exact number", async () => {
  const { bucket, sent } = connect(written);
  await bucket.put("k", json({ id: 2n ** 63n - 1n }), { overwrite: true });
  assert.equal(sent[0].body, '{"id":9223372036854775807}');
});

test("the creation of a unique index outlasts the attempts", async () => {
  const replies = [failure(503, "not_ready"), failure(503, "not_ready"), Response.json({ name: "i" })];
  await connect(() => replies.shift()!, { attempts: 1 }).bucket.createIndex("i", { json: "/a", unique: true });
  assert.deepEqual(replies, []);
});

test("waiting for a unique index reports its duplicates", async () => {
  const indexes = [{ name: "i", json: "/a", type: "string", unique: true, progress: 1 }];
  const refusals = [failure(503, "not_ready"), failure(403, "lacks_role"), failure(409, "taken")];
  const replies = refusals.flatMap((refusal) => [Response.json({ indexes }), refusal]);
  await assert.rejects(connect(() => replies.shift()!, { attempts: 1 }).bucket.waitForIndex("i"), { code: "taken" });
});

test("a failure after a deleted page has an unknown outcome", async () => {
  const replies = [failure(403, "lacks_role"), Response.json({ deleted: 1, next: "a" }), failure(403, "lacks_role")];
  const { bucket } = connect(() => replies.shift()!);
  await assert.rejects(bucket.deletePrefix("a"), { outcome: "not_applied" });
  await assert.rejects(bucket.deletePrefix("a"), { outcome: "unknown" });
});

test("calls can share their options, and take an entry for its context", async () => {
  const replies = [found(), written(), written(), Response.json({ value: 1 }), Response.json({ value: 1 })];
  const { bucket, sent } = connect(() => replies.shift()!);
  const shared = { r: 1, w: 2, ttl: "1d12h", timeout: "2s", sloppy: true, overwrite: true };
  await bucket.put("k", "v", await bucket.get("k", shared));
  await bucket.delete("k", shared);
  await bucket.counter("k").add(1, shared);
  await bucket.counter("k").get(shared);
  assert.equal(sent[1].headers.get("x-starling-context"), "c");
  assert.equal(sent[3].url.search, "?r=1&w=2&timeout=2000ms&ttl=129600000ms&sloppy=true");
  assert.equal(sent[4].url.search, "?r=1&timeout=2000ms");
});

test("a batch repeats only its failed requests, and keeps their IDs and outcomes", async () => {
  const failed = (outcome: string) => ({ status: 503, error: { code: "overloaded", message: "", outcome } });
  const replies = [Response.json({ answers: [{ status: 204 }, failed("unknown"), failed("not_applied")] }), failure(403, "lacks_role")];
  const { client, sent } = connect(() => replies.shift()!);
  const results = await client.batch(["a", "b", "c"].map((key) => ({ op: "put", bucket: "b", key, value: "v" })));
  assert.deepEqual(results.map((r) => r.error?.outcome), [undefined, "unknown", "not_applied"]);
  assert.deepEqual(JSON.parse(sent[1].body).requests, JSON.parse(sent[0].body).requests.slice(1));
  assert.deepEqual(sent.map((r) => r.headers.get("x-starling-attempt")), ["1", "2"]);
});

test("a batch repeats the writes with refused IDs as first attempts", async () => {
  const [done, unknown] = [{ status: 204 }, { status: 504, error: { code: "timeout", message: "" } }];
  const expired = { status: 409, error: { code: "write_id_expired", message: "", outcome: "not_applied" } };
  const rounds = [[done, unknown, expired], [expired], [done], [done]];
  const { client, sent } = connect(() => Response.json({ answers: rounds.shift() }));
  const results = await client.batch(["a", "b", "c"].map((key) => ({ op: "put", bucket: "b", key, value: "v" })));
  assert.deepEqual(results.map((r) => r.error), [undefined, undefined, undefined]);
  assert.deepEqual(sent.map((r) => r.headers.get("x-starling-attempt")), ["1", "1", "1", "2"]);
  const ids = sent.flatMap((r) => JSON.parse(r.body).requests).map((write) => write.write_id);
  assert.deepEqual(ids.map((id) => ids.indexOf(id)), [0, 1, 2, 3, 4, 1]);
});

test("a listing continues after an empty page, but not for ever", async () => {
  const pages = [{ keys: [], next: "a" }, { keys: ["b"], next: "b" }, { keys: ["b"], next: "b" }];
  const keys = connect(() => Response.json(pages.shift())).bucket.keys();
  assert.equal((await keys.next()).value, "b");
  await assert.rejects(keys.next(), { code: "bad_response" });
});

test("a watch resumes after the last complete message, however the stream is split", async () => {
  const streams = [
    `retry: 1000\n\n: unreadable_partitions [3]\n\n${message("1", { key: "é", deleted: true })}id: 2\n\nid: 3\ndata: {"ke`,
    message("4", { reset: true }) + message("5", { future: true }) + message("6", { synced: true }),
  ];
  const errors: StarlingError[] = [];
  const { bucket, sent } = connect(() => new Response(new ReadableStream({
    start(stream) {
      for (const byte of new TextEncoder().encode(streams.shift())) stream.enqueue(Uint8Array.of(byte));
      stream.close();
    },
  })), { onRetry: (error) => errors.push(error) });
  const controller = new AbortController();
  const seen = [];
  for await (const event of bucket.watch({ fromNow: true, signal: controller.signal })) {
    seen.push(`${event.type === "change" ? event.key : event.type} ${event.cursor}`);
    if (event.type === "synced") controller.abort();
  }
  assert.deepEqual(seen, ["é 1", "reset 4", "synced 6"]);
  assert.deepEqual(sent.map((r) => r.url.search), ["?from=now&synced=true", "?since=2&synced=true"]);
  assert.deepEqual(errors.map((e) => e.code), ["unreadable_partitions", "unreachable"]);
});

test("a watch does not go back in time after it has read a large value", async () => {
  const values = [{ length: 5000 }, { data: "1" }, { data: "2" }, { data: "3" }];
  const stream = values.map((value, i) => message(`id${i}`, { key: "k", values: [value], context: `c${i}` })).join("");
  const { bucket } = connect(({ url }) => new Response(url.pathname.includes("watch") ? stream : "2", {
    headers: { "x-starling-context": "c2" },
  }));
  const seen = [];
  for await (const event of bucket.watch({ cursor: "start" })) {
    if (event.type === "change" && seen.push(`${event.siblings[0].text()} ${event.cursor}`) === values.length) break;
  }
  assert.deepEqual(seen, ["2 start", "2 start", "2 start", "3 id3"]);
});

test("a session keeps the largest token of all responses, and only its own requests carry it", async () => {
  const token = (text: string) => ({ "x-starling-session": text });
  const replies = [failure(504, "timeout", token("s2")), failure(404, "not_found", token("s1")), found()];
  const { client, bucket, sent } = connect(() => replies.shift()!);
  const session = client.session();
  await session.bucket("b").get("k");
  await bucket.get("k");
  assert.deepEqual(sent.map((r) => r.headers.get("x-starling-session")), ["new", "s2", null]);
  assert.equal(session.token, "s2");
});

test("all attempts of a write send the same session token", async () => {
  const headers = { "x-starling-session": "s3" };
  const replies = [
    failure(504, "timeout", { "x-starling-session": "s2" }),
    Response.json({ answers: [{ status: 503, error: { code: "overloaded", message: "" } }] }, { headers }),
    Response.json({ answers: [{ status: 204 }] }),
  ];
  const { client, sent } = connect(() => replies.shift()!);
  const session = client.session("s1");
  await session.batch([{ op: "put", bucket: "b", key: "k", value: "v" }]);
  assert.deepEqual([...sent.map((r) => r.headers.get("x-starling-session")), session.token], ["s1", "s1", "s1", "s3"]);
});

test("neither an error page nor a token without access is kept", async () => {
  const tokens = ["<html>\n</html>", "bob", "cid", "ann"];
  const replies = [failure(403, "lacks_role"), Response.json({ answers: [{ status: 403, error: { code: "lacks_role" } }] }), found()];
  const { client, bucket, sent } = connect(() => replies.shift()!, { token: () => tokens.shift()! });
  await assert.rejects(bucket.get("k"), { code: "lacks_role" });
  await client.session().batch([{ op: "get", bucket: "b", key: "k" }]);
  await bucket.get("k");
  assert.deepEqual(sent.map((r) => r.headers.get("authorization")), ["Bearer bob", "Bearer cid", "Bearer ann"]);
});

test("a refused write ID is replaced only if no attempt may have been applied", async () => {
  const replies = [failure(409, "write_id_expired"), failure(504, "timeout"), failure(409, "write_id_expired")];
  const { bucket, sent } = connect(() => replies.shift()!);
  await assert.rejects(bucket.counter("k").add(1), { code: "write_id_expired", outcome: "unknown" });
  const ids = sent.map((r) => r.headers.get("x-starling-write-id"));
  assert.deepEqual(ids.map((id) => ids.indexOf(id)), [0, 1, 1]);
});

test("slow transfers outlast the time limit, but a stalled download does not", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const pass = (milliseconds: number, signal: AbortSignal) => (t.mock.timers.tick(milliseconds), signal.throwIfAborted());
  const download = (pauses: number[]) => connect(({ signal }) => found(new ReadableStream({
    pull(stream) {
      pass(pauses.shift()!, signal);
      stream.enqueue(Uint8Array.of(120));
      if (pauses.length === 0) stream.close();
    },
  }, { highWaterMark: 0 })), { attempts: 1 }).bucket.getOne("k");
  assert.equal((await download([9000, 9000, 9000])).text(), "xxx");
  await assert.rejects(download([9000, 11_000]), { code: "unreachable" });
  const { bucket } = connect(({ signal }) => Promise.resolve().then(() => pass(40_000, signal)).then(written), { attempts: 1 });
  await bucket.put("k", new Uint8Array(1_500_000), { blind: true });
});

test("a watch reads a value with a false encoding in a batch", async () => {
  const meta = { "Content-Encoding": "gzip" };
  const { bucket } = connect(({ url }) => {
    if (url.pathname.includes("watch")) return new Response(message("1", { key: "k", values: [{ length: 5000, meta }] }));
    if (url.pathname.includes("batch")) return Response.json({ answers: [{ status: 200, values: [{ data: "v", meta }] }] });
    throw new TypeError("terminated", { cause: { code: "Z_DATA_ERROR" } });
  });
  const events = bucket.watch();
  const [sibling] = (await events.next()).value.siblings;
  await events.return(undefined);
  assert.deepEqual([sibling.text(), sibling.contentEncoding, sibling.meta], ["v", "gzip", {}]);
});

test("a value that fetch has not decompressed says so, and has no text", async (t) => {
  const zstd = Buffer.from("28b52ffd005809000076", "hex");
  const stored: Record<string, Uint8Array> = { gzip: gzipSync("v"), br: brotliCompressSync("v"), "x-lz4": zstd, "utf-8": Buffer.from("v") };
  const server = createServer(({ url }, response) => {
    const encoding = url!.split("/").at(-1)!;
    response.writeHead(200, { "x-starling-context": "c", "content-encoding": encoding }).end(stored[encoding]);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const real = new Client(`127.0.0.1:${(server.address() as AddressInfo).port}`, { discovery: false }).bucket("b");
  for (const [encoding, remaining] of [["gzip"], ["br"], ["utf-8", "utf-8"]]) {
    const sibling = await real.getOne(encoding);
    assert.deepEqual([sibling.text(), sibling.contentEncoding], ["v", remaining]);
  }
  // Only newer versions of Node decompress zstd, so a mock stands for each kind.
  const readZstd = (body: BodyInit) => {
    return connect(() => new Response(body, { headers: { "x-starling-context": "c", "content-encoding": "zstd" } })).bucket.getOne("k");
  };
  assert.equal((await readZstd("v")).contentEncoding, undefined);
  for (const [sibling, encoding] of [[await readZstd(zstd), "zstd"], [await real.getOne("x-lz4"), "x-lz4"]] as const) {
    assert.equal(sibling.contentEncoding, encoding);
    assert.throws(() => sibling.json(), /compressed with/);
  }
});

test("a proxy's hidden limit on bodies is distinguished from an outage", async () => {
  const detect = (responds: (isSmall: boolean, isOpaque: boolean) => boolean) => detectSizeLimit(async ({ body, mode }) => {
    if (!responds((body as Uint8Array).length < 100, mode === "no-cors")) throw new TypeError("Failed to fetch");
    return written();
  }, 100);
  assert.equal(await detect((isSmall, isOpaque) => isSmall || isOpaque), true);
  assert.equal(await detect(() => true), false);
  assert.equal(await detect((isSmall) => isSmall), false);
  assert.equal(await detect((_, isOpaque) => isOpaque), false);
});
