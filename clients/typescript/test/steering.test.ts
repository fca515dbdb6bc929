// These tests run in virtual time, against a mock of fetch. The nodes are named a, b and c.
import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";
import { Client, type ClientOptions } from "../src/index.js";
import { Latency } from "../src/steering.js";

type Sent = { node: string; path: string; method: string; time: number; headers: Headers; body: string; signal: AbortSignal };
type Handler = (request: Sent) => Response | Promise<Response>;

const failure = (status: number, code: string, headers = {}) =>
  Response.json({ code, message: code, outcome: "not_applied" }, { status, headers });
const hang: Handler = () => new Promise(() => {});
const refuse: Handler = () => Promise.reject(new TypeError("fetch failed", { cause: { code: "ECONNREFUSED" } }));
const delay = (time: number, handler = serve): Handler => async (request) => {
  await new Promise((resolve) => setTimeout(resolve, time));
  return handler(request);
};
const serve: Handler = ({ node, path, method }) => {
  const nodes = ["a", "b", "c"].map((name) => ({ name, client_addr: `${name}.localhost:1`, member: true }));
  if (path === "/cluster") return Response.json({ cluster_id: "id", node, nodes });
  if (method === "PUT" && path.startsWith("/kv")) return new Response(null, { status: 204 });
  return Response.json({ value: 1, keys: [], bucket: "b", answers: [{ status: 204 }] }, { headers: { "x-starling-context": node } });
};
const isData = ({ path }: Sent) => !["/livez", "/readyz", "/cluster"].includes(path);

function startCluster(t: TestContext, options: ClientOptions = {}, given = "ab") {
  let now = 0;
  const timers = new Map<object, { due: number; run: () => void }>();
  t.mock.method(performance, "now", () => now);
  t.mock.method(globalThis, "clearTimeout", (id: object) => timers.delete(id));
  t.mock.method(globalThis, "setTimeout", (run: () => void, time: number) => {
    const timer = { due: now + time, run };
    timers.set(timer, timer);
    return timer;
  });
  const nodes: Record<string, Handler> = { a: serve, b: serve, c: serve };
  const sent: Sent[] = [];
  const fetch = (address: string, init: RequestInit) => new Promise<Response>((resolve, reject) => {
    const url = new URL(address);
    const request = {
      node: url.hostname[0], path: url.pathname.slice("/v1".length), method: init.method!, time: now,
      headers: init.headers as Headers, body: new TextDecoder().decode(init.body as Uint8Array), signal: init.signal!,
    };
    sent.push(request);
    request.signal.addEventListener("abort", () => reject(request.signal.reason));
    Promise.resolve(nodes[request.node](request)).then(resolve, reject);
  });
  const client = new Client([...given].map((node) => `${node}.localhost:1`), { now: () => 1e12 + now, ...options, fetch });
  const bucket = client.bucket("b");

  /** Runs the timers until the promise settles, and returns its result. */
  async function run<T>(promise: Promise<T>): Promise<T> {
    let isSettled = false;
    promise.catch(() => {}).finally(() => (isSettled = true));
    for (await setImmediate(); !isSettled; await setImmediate()) {
      const [next] = [...timers.values()].sort((a, b) => a.due - b.due);
      assert.ok(next && next.due < 1e6, "the call never ends");
      now = Math.max(now, next.due);
      timers.delete(next);
      next.run();
    }
    return promise;
  }

  return {
    client, bucket, nodes, sent, timers, run,
    pass: (time: number) => run(new Promise((resolve) => setTimeout(resolve, time))),
    /** Returns the duration of a successful call. */
    async measure(promise: Promise<unknown>): Promise<number> {
      const began = now;
      await run(promise);
      return now - began;
    },
    /** Gives the client its measurements, and leaves node a next in turn. */
    async warmUp(): Promise<void> {
      for (let i = 0; i < given.length; i++) await run(bucket.get("k").then(() => bucket.counter("k").add(1)));
      sent.length = 0;
    },
    /** Returns the nodes of the data requests since the last use. */
    takeNodes: () => sent.splice(0).filter(isData).map(({ node }) => node).join(""),
  };
}

test("the delays follow the latency, and an outlier counts only up to the late delay", () => {
  const latency = new Latency();
  const delays = [[latency.lateDelay, latency.retryDelay]];
  for (const sample of [100, 60_000]) {
    latency.observe(sample);
    delays.push([latency.lateDelay, latency.retryDelay]);
  }
  assert.deepEqual(delays, [[1000, 2000], [500, 1000], [1000, 2000]]);
});

test("a late read is hedged, and later requests avoid its node until a probe passes", async (t) => {
  const c = startCluster(t, { onRetry: () => assert.fail("a hedge was reported") });
  await c.warmUp();
  c.nodes.a = hang;
  const { signal } = new AbortController();
  assert.equal(await c.measure(c.bucket.get("k", { signal })), 20);
  assert.ok(c.sent[0].signal.aborted);
  assert.deepEqual([c.timers.size, getEventListeners(signal, "abort")], [0, []]);
  for (let i = 0; i < 7; i++) await c.pass(500).then(() => c.run(c.client.session().bucket("b").get("k")));
  const probes = c.sent.filter(({ path }) => path === "/readyz");
  assert.deepEqual(probes.map(({ time }) => time), [1020, 2020, 3020]);
  assert.deepEqual([probes[0].headers.get("prefer"), probes[0].headers.get("x-starling-session")], ["allow-full", null]);
  assert.equal(c.takeNodes(), "abbbbbbbb");

  c.nodes.a = serve;
  await c.pass(60_000);
  assert.deepEqual([c.sent, c.timers.size], [[], 0], "an idle client does nothing");
  for (let i = 0; i < 3; i++) await c.run(c.bucket.get("k"));
  assert.match(c.takeNodes(), /a/);
});

test("an aborted attempt counts against its node, unless steering is off", async (t) => {
  for (const [steering, expected] of [[undefined, "abbb"], [false, "abab"]] as const) {
    await t.test(`steering: ${steering}`, async (t) => {
      const c = startCluster(t, { steering });
      await c.warmUp();
      c.nodes.a = hang;
      for (let i = 0; i < 4; i++) {
        const controller = new AbortController();
        setTimeout(() => controller.abort(), steering === false ? 5000 : 10);
        await c.run(c.bucket.get("k", { signal: controller.signal })).catch((error) => assert.equal(error.code, "aborted"));
        await c.pass(100);
      }
      assert.equal(c.takeNodes(), expected);
    });
  }
});

test("a node that passes probes but serves nothing is probed ever later", async (t) => {
  const c = startCluster(t);
  await c.warmUp();
  c.nodes.a = (request) => (isData(request) ? failure(503, "quorum_unreached") : serve(request));
  for (let i = 0; i < 550; i++) await c.pass(100).then(() => c.run(c.bucket.get("k")));
  const times = c.sent.filter(({ path }) => path === "/readyz").map(({ time }) => time);
  assert.deepEqual(times.map((time, i) => Math.floor((time - (times[i - 1] ?? 0)) / 1000)), [1, 2, 4, 8, 16, 16]);
});

test("an evenly slow cluster and its slower listings get no extra requests", async (t) => {
  const c = startCluster(t);
  c.nodes.a = c.nodes.b = (request) => delay(request.path === "/kv/b" ? 900 : 100)(request);
  for (let i = 0; i < 20; i++) await c.run<unknown>(i % 5 === 4 ? c.bucket.keys().next() : c.bucket.get("k"));
  assert.equal(c.sent.length, 20);
});

test("a read is not hedged while its node responds to others, or sends a large body", async (t) => {
  const c = startCluster(t);
  await c.warmUp();
  c.nodes.a = (request) => (request.path.endsWith("slow") ? delay(100) : serve)(request);
  const slow = c.bucket.get("slow");
  for (let i = 0; i < 20; i++) await c.pass(5).then(() => c.run(c.bucket.get("k")));
  await c.run(slow);
  assert.equal(c.takeNodes().length, 21);

  let parts = 5;
  c.nodes.a = c.nodes.b = () => new Response(new ReadableStream({
    pull: (stream) => new Promise((done) => setTimeout(() => done(parts-- ? stream.enqueue(new Uint8Array(10_000)) : stream.close()), 900)),
  }), { headers: { "x-starling-context": "c", "content-length": "50000" } });
  await c.run(c.bucket.get("large"));
  assert.equal(c.takeNodes().length, 1);
});

test("hedges have a budget, which requests refill", async (t) => {
  const c = startCluster(t);
  await c.warmUp();
  const countHedges = async (reads: number) => {
    c.nodes.a = hang;
    c.nodes.b = delay(1);
    const all = Promise.all(Array.from({ length: reads }, () => c.bucket.get("k")));
    await c.pass(900);
    const hedges = c.takeNodes().length - reads;
    await c.run(all);
    c.nodes.a = serve;
    await c.pass(2000).then(c.warmUp);
    return hedges;
  };
  assert.equal(await countHedges(300), 100);
  assert.equal(await countHedges(100), 5);
});

test("a write leaves a silent node after a second, with the same ID and the next attempt number", async (t) => {
  const retries: string[] = [];
  const c = startCluster(t, { onRetry: ({ code, outcome }) => retries.push(`${code} ${outcome}`) }, "abc");
  await c.warmUp();
  c.nodes.a = c.nodes.b = hang;
  assert.equal(await c.measure(c.bucket.counter("k").add(1)), 2000);
  const attempts = c.sent.filter(isData);
  assert.deepEqual(attempts.map(({ node, headers }) => node + headers.get("x-starling-attempt")), ["a1", "b2", "c3"]);
  assert.equal(new Set(attempts.map(({ headers }) => headers.get("x-starling-write-id"))).size, 1);
  assert.deepEqual(retries, ["unreachable unknown", "unreachable unknown"]);
  assert.ok(attempts[0].signal.aborted && attempts[1].signal.aborted);
});

test("both attempts of a batch carry the same write IDs", async (t) => {
  const c = startCluster(t);
  await c.warmUp();
  c.nodes.a = hang;
  assert.equal(await c.measure(c.client.batch([{ op: "put", bucket: "b", key: "k", value: "v" }])), 2000);
  assert.match(c.sent[0].body, /write_id/);
  assert.equal(c.sent[1].body, c.sent[0].body);
});

test("the results of two concurrent attempts", async (t) => {
  const expired = () => failure(409, "write_id_expired");
  const refused = () => failure(412, "precondition");
  const cases: [name: string, op: "read" | "write", a: Handler, b: Handler, result: string][] = [
    ["a busy key refuses the retry", "write", delay(1500), expired, "ok at 1500"],
    ["both are refused", "write", delay(1500, refused), refused, "precondition not_applied at 1500"],
    ["only the retry is refused", "write", delay(1500), refused, "ok at 1500"],
    ["the retry is refused, and the first stays silent", "write", hang, refused, "precondition unknown at 10000"],
    ["the first is refused", "write", delay(1500, refused), delay(1000), "ok at 2000"],
    ["the hedge fails", "read", delay(50), refuse, "ok at 50"],
    ["the first read is refused", "read", delay(50, refused), hang, "precondition undefined at 50"],
    ["the first read fails", "read", delay(50, refuse), delay(100), "ok at 120"],
  ];
  for (const [name, op, a, b, expected] of cases) {
    await t.test(name, async (t) => {
      const c = startCluster(t, { attempts: 2 });
      await c.warmUp();
      Object.assign(c.nodes, { a, b });
      const result = await c.run(op === "read" ? c.bucket.counter("k").get() : c.bucket.counter("k").add(1)).then(() => "ok", (error) => {
        assert.equal(error.message.split("/counter/").length, 2, error.message);
        return `${error.code} ${error.outcome}`;
      });
      assert.deepEqual([`${result} at ${performance.now()}`, c.takeNodes()], [expected, "ab"]);
    });
  }
});

/**
 * Makes the nodes handle the attempts in turn, and repeats the last handler. It describes the result or outcome, and the node of each
 * attempt, followed by "1" for a first attempt and by "?" for one without a number.
 */
async function playAttempts(t: TestContext, attempts: number, script: Handler[], call: (client: Client) => Promise<unknown>) {
  const c = startCluster(t, { attempts }, "abc");
  await c.warmUp();
  const handle: Handler = (request) => (isData(request) ? (script.length > 1 ? script.shift()! : script[0]) : serve)(request);
  Object.assign(c.nodes, { a: handle, b: handle, c: handle });
  const result = await c.run(call(c.client)).catch((error) => error.outcome);
  const sent = c.sent.filter(isData);
  assert.equal(new Set(sent.map(({ headers, body }) => headers.get("x-starling-write-id") + body)).size, 1);
  const mark = (number: string | null) => (number === "1" ? "1" : number ? "" : "?");
  const nodes = sent.map(({ node, headers }) => node + mark(headers.get("x-starling-attempt")));
  return `${result} at ${performance.now()} after ${nodes.join(" ")}`;
}

const lose: Handler = () => new Response(null, { status: 504 });

test("a first attempt succeeds only once no retry is in doubt", async (t) => {
  const first = delay(1500, () => new Response(null, { status: 204, headers: { "x-starling-context": "first" } }));
  const expired = () => Response.json({ code: "write_id_expired", message: "", outcome: "unknown" }, { status: 409 });
  const full = () => Response.json({ code: "not_ready", message: "", outcome: "not_applied" }, { status: 503 });
  const cases: [name: string, attempts: number, retries: Handler[], expected: string, writeId?: string][] = [
    ["the retry is silent", 8, [hang, serve], "first at 1500 after a1 b a"],
    ["no attempt is left", 2, [hang, serve], "first at 1500 after a1 b a"],
    ["the confirmation is silent", 8, [delay(700), hang], "first at 1700 after a1 b a"],
    ["the confirmation is refused", 8, [delay(700), expired], "first at 1700 after a1 b a"],
    ["both are refused", 8, [delay(700, expired), expired], "first at 1700 after a1 b a"],
    ["all retries were refused", 3, [full], "first at 1500 after a1 b c"],
    ["the connection fails", 2, [refuse], "first at 1500 after a1 b"],
    ["a retry was lost", 8, [lose, expired, serve], "first at 1500 after a1 b c a"],
    ["the attempts run out", 2, [lose, full], "unknown at 1500 after a1 b a"],
    ["the ID is the caller's", 8, [hang], "first at 1500 after a? b?", "id"],
  ];
  for (const [name, attempts, retries, expected, writeId] of cases) {
    const put = async (client: Client) => (await client.bucket("b").put("k", "v", { context: undefined, writeId })).context;
    await t.test(name, async (t) => assert.equal(await playAttempts(t, attempts, [first, ...retries], put), expected));
  }
});

test("a batch succeeds only once no retry of its applied writes is in doubt", async (t) => {
  const answer = (status: number, code?: string) => ({ status, error: code && { code, message: "" } });
  const respond = (status: number, code?: string) => () => Response.json({ answers: [answer(status, code), answer(412, "precondition")] });
  const [applied, expired, unknown] = [respond(204), respond(409, "write_id_expired"), respond(504, "timeout")];
  const send = async (client: Client) =>
    (await client.batch(["k", "l"].map((key) => ({ op: "put", bucket: "b", key, value: "v" })))).map(({ error }) => error?.code ?? "ok");
  const cases: [name: string, attempts: number, retries: Handler[], expected: RegExp][] = [
    ["the retry applies the write", 2, [applied], /^ok,precondition at 2500 after a1 b$/],
    ["the retry refuses the write", 2, [expired], /^ok,precondition at 2500 after a1 b$/],
    ["the write's retry is unknown", 2, [unknown, applied], /^ok,precondition at 2500 after a1 b a$/],
    ["the confirmation is refused", 2, [unknown, expired], /^unknown at 2500 after a1 b a$/],
    ["a later retry succeeds", 3, [unknown, unknown, applied], /^ok,precondition at .* after a1 b a .$/],
  ];
  for (const [name, attempts, retries, expected] of cases) {
    await t.test(name, async (t) => assert.match(await playAttempts(t, attempts, [delay(2500, applied), ...retries], send), expected));
  }
});

test("a batch waits for its first attempt if a busy key refuses the retry", async (t) => {
  const c = startCluster(t);
  await c.warmUp();
  const answer = (fields: object) => () => Response.json({ answers: [fields] });
  Object.assign(c.nodes, { a: delay(3000, answer({ status: 204 })), b: answer({ status: 409, error: { code: "write_id_expired" } }) });
  const [result] = await c.run(c.client.batch([{ op: "put", bucket: "b", key: "k", value: "v" }]));
  assert.deepEqual([result.error, c.takeNodes().slice(0, 2)], [undefined, "ab"]);
});

test("a write whose retry is refused gets no new ID, although attempts are left", async (t) => {
  const c = startCluster(t);
  await c.warmUp();
  Object.assign(c.nodes, { a: hang, b: () => failure(409, "write_id_expired") });
  await assert.rejects(c.run(c.bucket.counter("k").add(1)), { code: "write_id_expired", outcome: "unknown", attempts: 2 });
});

test("a final refusal ends the wait for a silent node", async (t) => {
  const refusal = () => Response.json({ code: "precondition", message: "", outcome: "not_applied", final: true }, { status: 412 });
  const put = async (client: Client) => (await client.bucket("b").put("k", "v", { ifMatch: '"1"' })).context;
  assert.equal(await playAttempts(t, 8, [hang, refusal], put), "not_applied at 1000 after a1 b");
});

test("an abort ends both attempts", async (t) => {
  const c = startCluster(t);
  await c.warmUp();
  c.nodes.a = c.nodes.b = hang;
  const controller = new AbortController();
  setTimeout(() => controller.abort("enough"), 1500);
  const added = c.bucket.counter("k").add(1, { signal: controller.signal });
  await assert.rejects(c.run(added), { code: "aborted", outcome: "unknown", cause: "enough", attempts: 2 });
  assert.deepEqual(c.sent.filter(isData).map(({ signal }) => signal.aborted), [true, true]);
});

test("both attempts of a read may replace an expired token", async (t) => {
  let calls = 0;
  const c = startCluster(t, { token: () => `t${++calls}` });
  await c.warmUp();
  const check: Handler = (request) => (request.headers.get("authorization") === "Bearer t2" ? serve(request) : failure(401, "no_access"));
  Object.assign(c.nodes, { a: delay(30, check), b: delay(25, check) });
  await c.run(c.bucket.get("k"));
  assert.equal(calls, 2);
});

test("some requests wait for a slow node", async (t) => {
  type Cluster = ReturnType<typeof startCluster>;
  const cases: [string, ClientOptions, (c: Cluster) => Promise<unknown>][] = [
    ["a large write", {}, (c) => c.bucket.put("k", new Uint8Array(40_000), { blind: true })],
    ["a change of properties", {}, (c) => c.bucket.deleteProperties()],
    ["a watch", {}, (c) => c.bucket.feed({ reconnect: false }).next().catch(() => {})],
    ["the last attempt", { attempts: 1 }, (c) => c.bucket.get("k")],
  ];
  for (const [name, options, call] of cases) {
    await t.test(name, async (t) => {
      const c = startCluster(t, options);
      await c.warmUp();
      c.nodes.a = delay(4000);
      assert.deepEqual([await c.measure(call(c)), c.takeNodes()], [4000, "a"]);
    });
  }
});

test("the deletion of a collection leaves its node only after a failed probe", async (t) => {
  const c = startCluster(t);
  await c.warmUp();
  const remove: Handler = () => Response.json({ removed: 1 });
  c.nodes.a = (request) => (isData(request) ? delay(30_000, remove) : serve)(request);
  c.nodes.b = remove;
  assert.deepEqual([await c.measure(c.bucket.set("k").delete()), c.takeNodes()], [30_000, "a"]);
  c.nodes.b = hang;
  c.nodes.a = remove;
  assert.ok(await c.measure(c.bucket.set("k").delete()) < 3000);
  assert.equal(c.takeNodes(), "ba");
});

test("the requests that prepare an attempt leave a silent node, and do not count as sent", async (t) => {
  for (const [path, discovery] of [["/livez", false], ["/cluster", true]] as const) {
    await t.test(path, async (t) => {
      const c = startCluster(t, { discovery });
      c.nodes.a = hang;
      assert.ok(await c.measure(c.bucket.counter("k").add(1)) <= 2050);
      assert.deepEqual([c.sent[0].path, c.sent.find(isData)?.headers.get("x-starling-attempt")], [path, "1"]);
      await c.run(c.bucket.get("k"));
      assert.equal(c.takeNodes(), "bb");
    });
  }
});

test("a failed probe lets discovery replace the only given node", async (t) => {
  const c = startCluster(t, { discovery: true }, "a");
  await c.warmUp();
  c.nodes.a = hang;
  assert.ok(await c.measure(c.bucket.get("k")) < 2500);
  await c.pass(60_000);
  assert.equal(await c.measure(c.bucket.get("k")), 0);
  assert.match(c.takeNodes(), /^a[bc]{2}$/);
});

test("Retry-After delays its own request, and others only if the node is overloaded or not ready", async (t) => {
  for (const [code, othersWait] of [["quorum_unreached", 0], ["over_rate", 0], ["overloaded", 3000], ["not_ready", 3000]] as const) {
    for (const steering of [true, false]) {
      await t.test(`${code}, steering: ${steering}`, async (t) => {
        const c = startCluster(t, { steering }, "a");
        c.nodes.a = (request) => (c.sent.length === 1 ? failure(503, code, { "retry-after": "3" }) : serve(request));
        const refused = c.bucket.get("refused");
        await c.pass(0);
        assert.equal(await c.measure(c.bucket.get("other")), othersWait);
        await c.run(refused);
        assert.deepEqual(c.sent.filter(({ path }) => path.endsWith("refused")).map(({ time }) => time), [0, 3000]);
      });
    }
  }
});
