// These tests use real sockets and a fake node, for the code that replaces fetch in Node.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { EventEmitter, getEventListeners, once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";
import { createServer as createTlsServer, type TlsOptions } from "node:tls";
import { promisify } from "node:util";
import { brotliCompressSync, deflateRawSync, deflateSync, gzipSync, zstdCompressSync } from "node:zlib";
import { Client, type ClientOptions } from "../src/index.js";
import { SharedConnection } from "../src/node/connection.js";
import { encodeFrames, FrameReader, GREETING } from "../src/node/frames.js";
import { type Dispatcher, findDispatcher, isDefaultAgent } from "../src/node/undici.js";

const runProgram = promisify(execFile);

/** A request that the fake node has received. `number` is set on a shared connection. */
interface Received {
  key: string;
  head: string;
  body: Buffer;
  socket: Socket;
  number?: number;
  respond(body?: string | Uint8Array, headers?: string, status?: number): void;
}

function encodeFrame(number: number, message: string | Uint8Array = ""): Uint8Array {
  return encodeFrames([{ number, head: "", body: Buffer.from(message) }]);
}

/** The clients remember each origin, so no two fake nodes may have the same port. */
const usedPorts = new Set<number>();

/** Responds to reads with their keys and to writes with 204. It leaves the requests for keys that start with "held" to the test. */
class FakeNode extends EventEmitter {
  readonly requests: Received[] = [];
  readonly sockets = new Set<Socket>();
  greetings = 0;
  greetingReply = GREETING;
  url = "";
  handle = (request: Received): void => {
    if (request.head.startsWith("PUT")) request.respond("", "", 204);
    else request.respond(request.key);
  };

  async start(t: TestContext, tls?: TlsOptions): Promise<this> {
    const server = tls ? createTlsServer(tls, (socket) => this.#serve(socket)) : createServer((socket) => this.#serve(socket));
    await once(server.listen(0, "127.0.0.1"), "listening");
    t.after(() => (server.close(), this.sockets.forEach((socket) => socket.destroy())));
    const { port } = server.address() as AddressInfo;
    if (usedPorts.has(port)) return this.start(t, tls);
    usedPorts.add(port);
    this.url = `${tls ? "https" : "http"}://127.0.0.1:${port}`;
    return this;
  }

  #serve(socket: Socket): void {
    let pending = Buffer.alloc(0);
    let frames: FrameReader | undefined;
    this.sockets.add(socket.setNoDelay().on("error", () => socket.destroy()));
    socket.on("data", (data: Buffer) => {
      if (frames) return frames.read(data, data.length);
      pending = Buffer.concat([pending, data]);
      const text = pending.toString("latin1");
      if (text === GREETING) {
        this.greetings++;
        socket.write(this.greetingReply);
        frames = new FrameReader((number, frame, start, end) => this.#receive(socket, Buffer.from(frame.subarray(start, end)), number));
        return;
      }
      const headSize = text.indexOf("\r\n\r\n") + 4;
      if (headSize < 4 || text.length < headSize + Number(/content-length: (\d+)/.exec(text)?.[1] ?? 0)) return;
      this.#receive(socket, pending);
      pending = Buffer.alloc(0);
    });
  }

  #receive(socket: Socket, message: Buffer, number?: number): void {
    const headSize = message.indexOf("\r\n\r\n") + 4;
    const head = message.toString("latin1", 0, headSize);
    const respond: Received["respond"] = (body = "", headers = "", status = 200) => {
      const start = `HTTP/1.1 ${status} X\r\nX-Starling-Context: c\r\n${headers}Content-Length: ${Buffer.byteLength(body)}\r\n\r\n`;
      const response = Buffer.concat([Buffer.from(start), Buffer.from(body)]);
      socket.write(number ? encodeFrame(number, response) : response);
    };
    const request = { key: /([^/? ]+)(\?\S*)? HTTP/.exec(head)![1], head, body: message.subarray(headSize), socket, number, respond };
    this.requests.push(request);
    if (!request.key.startsWith("held")) this.handle(request);
    this.emit(request.key, request);
  }

  async awaitRequest(key: string): Promise<Received> {
    return (await once(this, key))[0];
  }

  connect(options: ClientOptions = {}, bucket = "b") {
    return new Client(this.url, { discovery: false, attempts: 1, ...options }).bucket(bucket);
  }

  /** Reads until a call arrives on a shared connection, and returns that connection. */
  async share(): Promise<Socket> {
    const bucket = this.connect({}, "warm-up");
    for (let i = 0; i < 1000; i++) {
      await bucket.get("k");
      const { number, socket } = this.requests.splice(0).at(-1)!;
      if (number) return socket;
    }
    assert.fail("no connection is shared");
  }

  /** Describes the connections of the requests for keys since the last use: "s" for a shared one, and "o" for an ordinary one. */
  takeRoutes(): string {
    return this.requests.splice(0).filter(({ key }) => key !== "livez").map(({ number }) => (number ? "s" : "o")).join("");
  }
}

async function startShared(t: TestContext) {
  const node = await new FakeNode().start(t);
  return { node, socket: await node.share(), bucket: node.connect() };
}

const awaitClose = (socket: Socket) => socket.closed || new Promise((resolve) => socket.once("close", resolve));

test("frames are found wherever the stream is split", () => {
  const messages = ["a", "", "x".repeat(65_536), "bc"];
  const stream = Buffer.concat(messages.map((message, i) => encodeFrame(i, message)));
  for (const size of [1, 3, 8, 9, 17, 4096, 65_550, stream.length]) {
    const found: string[] = [];
    const reader = new FrameReader((number, data, start, end) => (found[number] = data.toString("latin1", start, end)));
    const buffer = Buffer.alloc(size);
    for (let offset = 0; offset < stream.length; offset += size) reader.read(buffer, stream.copy(buffer, 0, offset));
    assert.deepEqual(found, messages, `parts of ${size} bytes`);
  }
});

test("clients share one connection, and each call has its own token and response", async (t) => {
  const { node, socket } = await startShared(t);
  const keys = ["held1", "held2", "held3"];
  const reads = keys.map((key) => node.connect({ token: `for-${key}` }).getOne(key));
  const requests = await Promise.all(keys.map((key) => node.awaitRequest(key)));
  for (const i of [2, 0, 1]) {
    assert.equal(requests[i].socket, socket);
    assert.deepEqual(requests[i].head.match(/Bearer \S+/g), [`Bearer for-${keys[i]}`]);
    requests[i].respond(keys[i]);
    await reads[i];
  }
  for (const [i, { data }] of (await Promise.all(reads)).entries()) {
    assert.deepEqual(data, new TextEncoder().encode(keys[i]));
    assert.equal(data.buffer.byteLength, data.length);
  }
});

test("a canceled call leaves the connection open, and its response reaches nobody", async (t) => {
  const { node, socket, bucket } = await startShared(t);
  const controller = new AbortController();
  const write = bucket.put("held1", "v", { overwrite: true, signal: controller.signal });
  const canceled = await node.awaitRequest("held1");
  const read = bucket.getOne("held2");
  const next = await node.awaitRequest("held2");
  controller.abort(new TypeError("another request has failed", { cause: { code: "ECONNREFUSED" } }));
  await assert.rejects(write, { code: "aborted", outcome: "unknown" });
  canceled.respond("late");
  next.respond("mine");
  assert.equal((await read).text(), "mine");
  assert.deepEqual([await node.share(), getEventListeners(controller.signal, "abort")], [socket, []]);
});

test("a declined call uses an ordinary connection within the same attempt", async (t) => {
  const { node, bucket } = await startShared(t);
  const serve = node.handle;
  node.handle = (request) => (request.number ? void request.socket.write(encodeFrame(request.number)) : serve(request));
  const { writeId } = await bucket.put("k", "v", { overwrite: true });
  for (const { head, body } of node.requests.slice(-2)) {
    assert.match(head, new RegExp(`x-starling-attempt: 1\r\nx-starling-write-id: ${writeId}\r\n`));
    assert.equal(body.toString(), "v");
  }
  assert.equal(node.takeRoutes(), "so");
  for (let i = 0; i < 18; i++) await node.connect({}, "declined").get("k");
  assert.equal(node.takeRoutes(), `so${"o".repeat(16)}so`);
});

test("large values, listings and endpoints with a path use ordinary connections", async (t) => {
  const { node, bucket } = await startShared(t);
  node.handle = (request) => request.respond(request.key === "large" ? "x".repeat(62_000) : '{"keys":[]}');
  await assert.rejects(bucket.put("k", new Uint8Array(33_000), { blind: true }), { code: "bad_response" });
  await bucket.keys().next();
  await new Client(`${node.url}/db`, { discovery: false }).bucket("b").get("k");
  assert.match(node.requests.at(-1)!.head, /^GET \/db\/v1\/kv\/b\/k /);
  assert.equal(node.takeRoutes(), "ooo");
  for (const key of ["large", ...Array(17).fill("k")]) await node.connect({}, "large").get(key);
  assert.equal(node.takeRoutes(), `s${"o".repeat(16)}s`);
});

test("at most 1024 calls are open, including the canceled ones", async (t) => {
  const { node, bucket } = await startShared(t);
  t.mock.method(performance, "now", () => 0);
  const controller = new AbortController();
  const reads = Array.from({ length: 1024 }, (_, i) => bucket.get(`held${i}`, { signal: controller.signal }));
  await node.awaitRequest("held1023");
  controller.abort();
  await Promise.allSettled(reads);
  await bucket.get("k");
  assert.equal(node.takeRoutes(), `${"s".repeat(1024)}o`);
});

test("a broken connection fails its writes with an unknown outcome, and none is sent again", async (t) => {
  const faults: Record<string, (request: Received) => unknown> = {
    "closed": ({ socket }) => socket.end(),
    "reset": ({ socket }) => socket.resetAndDestroy(),
    "a long frame": ({ socket, number }) => socket.write(encodeFrame(number!, "x".repeat(65_537))),
    "an unknown number": ({ socket }) => socket.write(encodeFrame(9999, "HTTP/1.1 204 X\r\n\r\n")),
    "no HTTP": ({ socket, number }) => socket.write(encodeFrame(number!, "HTTP/1.1 204 X\r\n")),
    "a short body": ({ socket, number }) => socket.write(encodeFrame(number!, "HTTP/1.1 200 X\r\nContent-Length: 2\r\n\r\nx")),
  };
  for (const [name, fault] of Object.entries(faults)) {
    await t.test(name, async (t) => {
      const { node, socket, bucket } = await startShared(t);
      const write = bucket.put("held", "v", { overwrite: true });
      fault(await node.awaitRequest("held"));
      await assert.rejects(write, { code: "unreachable", outcome: "unknown" });
      assert.equal(node.takeRoutes(), "s");
      assert.notEqual(await node.share(), socket);
    });
  }
});

test("a request on a reused ordinary connection that breaks is not sent again", async (t) => {
  const node = await new FakeNode().start(t);
  const bucket = new Client(`${node.url}/db`, { discovery: false, attempts: 1 }).bucket("b");
  const write = () => bucket.put("held", "v", { overwrite: true });
  for (const [call, outcome] of [[write, "unknown"], [() => bucket.get("held"), undefined]] as const) {
    await bucket.get("k");
    await setImmediate();
    const known = new Set(node.sockets);
    const result = call();
    const { socket } = await node.awaitRequest("held");
    assert.ok(known.has(socket));
    socket.destroy();
    await assert.rejects(result, { code: "unreachable", outcome });
    assert.equal(node.takeRoutes(), "oo");
  }
});

test("a node's notice of shutdown lets the open calls finish", async (t) => {
  const { node, socket, bucket } = await startShared(t);
  const reads = [bucket.getOne("held1"), bucket.getOne("held2")];
  const [first, second] = await Promise.all([node.awaitRequest("held1"), node.awaitRequest("held2")]);
  socket.write(encodeFrame(0));
  first.respond("1");
  await reads[0];
  await bucket.get("k");
  assert.equal(node.takeRoutes(), "sso");
  second.respond("2");
  assert.equal((await reads[1]).text(), "2");
  await awaitClose(socket);
});

test("a call that times out retires the connection", async (t) => {
  const { node, socket, bucket } = await startShared(t);
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const read = bucket.get("held");
  await node.awaitRequest("held");
  t.mock.timers.tick(10_000);
  t.mock.timers.reset();
  await assert.rejects(read, { code: "unreachable", message: /no response within/ });
  await awaitClose(socket);
});

test("a failed probe retires the connection", async (t) => {
  const [{ node, socket }, other] = [await startShared(t), await new FakeNode().start(t)];
  const bucket = new Client([node.url, other.url], { discovery: false }).bucket("b");
  const controller = new AbortController();
  const read = bucket.get("held", { signal: controller.signal });
  await node.awaitRequest("held");
  controller.abort();
  await assert.rejects(read, { code: "aborted" });
  const later = performance.now() + 5000;
  t.mock.method(performance, "now", () => later);
  node.handle = (request) => request.respond("", "", 503);
  await bucket.get("k");
  await awaitClose(socket);
  assert.deepEqual(node.requests.map(({ key }) => key), ["held", "readyz"]);
});

test("a connection is not used after an idle minute, or after a silent second that follows a canceled call", async (t) => {
  const { node, socket, bucket } = await startShared(t);
  let now = performance.now();
  t.mock.method(performance, "now", () => now);
  for (const pause of [59_000, 59_000, 61_000]) {
    now += pause;
    await bucket.get("k");
  }
  assert.equal(node.takeRoutes(), "sso");
  await awaitClose(socket);

  await node.share();
  const controller = new AbortController();
  const read = bucket.get("held", { signal: controller.signal });
  await node.awaitRequest("held");
  controller.abort();
  await assert.rejects(read, { code: "aborted" });
  now += 1001;
  await bucket.get("k");
  assert.equal(node.takeRoutes(), "so");
});

test("no call waits for the greeting, and a refusal is remembered", async (t) => {
  for (const reply of ["", "HTTP/1.1 400 Bad Request\r\n\r\n"]) {
    const node = await new FakeNode().start(t);
    node.greetingReply = reply;
    while (node.greetings === 0) await node.connect().get("k");
    for (let i = 0; i < 20; i++) await node.connect().get("k");
    assert.match(node.takeRoutes(), /^o+$/);
    assert.equal(node.greetings, 1);
  }
});

test("every kind of connection carries the same paths, values and metadata", async (t) => {
  const { node, bucket } = await startShared(t);
  const stored: Record<string, [encoding: string, data: Uint8Array]> = {
    gzip: ["GZIP", gzipSync("v")], deflate: ["deflate", deflateSync("v")], raw: ["deflate", deflateRawSync("v")],
    br: ["br", brotliCompressSync("v")], zstd: ["zstd", zstdCompressSync("v")], both: ["br, gzip", gzipSync(brotliCompressSync("v"))],
    cut: ["gzip", gzipSync("v").subarray(0, -4)], empty: ["gzip", Buffer.of()], unknown: ["gzip, x-lz4", gzipSync("v")],
    false: ["gzip", Buffer.from("not gzip")],
  };
  const serve = node.handle;
  node.handle = (request) => {
    if (!(request.key in stored)) return serve(request);
    // A node would otherwise send a value that does not have its encoding, without checking that.
    assert.match(request.head, /^accept-encoding: gzip, deflate\r$/im);
    const [encoding, data] = stored[request.key];
    request.respond(data, `Content-Encoding: ${encoding}\r\nX-Starling-Meta-A: voilà\r\nX-Starling-Meta-B: 1\r\nx-starling-meta-b: 2\r\n`);
  };
  const buckets = [bucket, new Client(`${node.url}/db`, { discovery: false, attempts: 1 }).bucket("b"), node.connect({ fetch })];
  for (const key of Object.keys(stored)) {
    const results = [];
    for (const each of buckets) results.push(await each.getOne(key).catch((error) => error.code));
    assert.deepEqual(results.slice(0, 2), [results[2], results[2]], key);
    if (key !== "false") assert.deepEqual(results[0].meta, { a: "voilà", b: "1, 2" });
    assert.equal(node.takeRoutes(), "soo");
  }
  for (const each of buckets) {
    await each.put("a%2e b/é", { data: new Uint16Array([1, 0x6162]).subarray(1) as never, meta: { A: " voilà", a: "2" } });
    const { head, body } = node.requests.at(-1)!;
    assert.match(Buffer.from(head, "latin1").toString(), /\/v1\/kv\/b\/a%252e%20b%2F%C3%A9 .*x-starling-meta-a: voilà, 2\r\n/s);
    assert.equal(body.toString(), "ba");
  }
});

test("a customized dispatcher gets all requests", async (t) => {
  const { node, bucket } = await startShared(t);
  const original = findDispatcher() as Dispatcher & { compose(interceptor: (next: unknown) => unknown): Dispatcher };
  const Agent = original.constructor as new (options?: object) => Dispatcher;
  const customized = [new Agent({ connect: { ca: "pinned" } }), new Agent({ factory: () => original }), original.compose((next) => next)];
  assert.deepEqual([new Agent(), ...customized].map(isDefaultAgent), [true, false, false, false]);
  const install = (dispatcher: Dispatcher) => Reflect.set(globalThis, Symbol.for("undici.globalDispatcher.2"), dispatcher);
  t.after(() => install(original));
  install(customized[0]);
  await bucket.get("k");
  assert.equal(node.takeRoutes(), "o");
});

/** Reads a key many times in a new process, which must then exit by itself. */
function readInProcess(url: string, env: Record<string, string> = {}) {
  const program = `
    const { Client } = await import(${JSON.stringify(import.meta.resolve("../src/index.js"))});
    for (let i = 0; i < 200; i++) await new Client(process.argv[1], { discovery: false }).bucket("b").get("k");`;
  return runProgram(process.execPath, ["--input-type=module", "-e", program, url], { env, timeout: 30_000 });
}

test("idle connections do not keep the process alive", async (t) => {
  const node = await new FakeNode().start(t);
  await readInProcess(node.url);
  assert.match(node.takeRoutes(), /^o+s+$/);
});

test("no request bypasses the proxy that the environment names", async (t) => {
  const [node, proxy] = [await new FakeNode().start(t), await new FakeNode().start(t)];
  await readInProcess(node.url, { NODE_USE_ENV_PROXY: "1", HTTP_PROXY: proxy.url });
  assert.deepEqual([node.sockets.size, proxy.takeRoutes()], [0, "o".repeat(200)]);
});

test("a shared connection uses TLS, and verifies the certificate", async (t) => {
  const folder = mkdtempSync(join(tmpdir(), "starling-tls-"));
  const [key, cert] = [join(folder, "key.pem"), join(folder, "cert.pem")];
  t.after(() => rmSync(folder, { recursive: true }));
  const request = "req -x509 -newkey ed25519 -nodes -subj /CN=node -addext subjectAltName=IP:127.0.0.1";
  await runProgram("openssl", [...request.split(" "), "-keyout", key, "-out", cert]);
  const node = await new FakeNode().start(t, { key: readFileSync(key), cert: readFileSync(cert) });
  await readInProcess(node.url, { NODE_EXTRA_CA_CERTS: cert });
  assert.match(node.takeRoutes(), /^o+s+$/);

  await assert.rejects(node.connect().get("k"), { code: "unreachable", message: /self-signed/ });
  const greetings = node.greetings;
  await new Promise((resolve) => new SharedConnection(node.url, resolve));
  assert.equal(node.greetings, greetings);
});
