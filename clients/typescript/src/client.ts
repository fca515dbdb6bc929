import { type AtomicRequest, type BatchOptions, type BatchRequest, type BatchResult, runAtomic, runBatch } from "./batch.js";
import { Bucket } from "./bucket.js";
import { type Duration, encodeText, formatDuration } from "./encoding.js";
import { checkOptions, type ClientOptions, type WriteOptions } from "./options.js";
import { type BucketInfo, type BucketJSON, parseBucket } from "./properties.js";
import { HttpTransport, type Transport } from "./transport.js";
import type { Entry } from "./values.js";

/** The access that a derived token grants. */
export interface TokenScope {
  role: "read" | "write";
  bucket: string;
  prefix: string;
  /** The token's lifetime, at most an hour. */
  ttl?: Duration;
  /** The maximum number of requests per second. */
  rate?: number;
  /** The size of the largest value that may be written, in bytes. */
  maxValue?: number;
  /** The maximum number of bytes per second, for requests and responses together. At least 1024. */
  byteRate?: number;
  /** Refuses requests that choose their own quorums, durability or TTL. */
  noOverrides?: boolean;
}

/** Access to the data of a cluster. */
class Store {
  constructor(protected readonly transport: Transport) {}

  bucket(name: string): Bucket {
    return new Bucket(this.transport, name);
  }

  /** Sends up to 1000 requests together. Each succeeds or fails independently, so check the `error` of every result. */
  batch(requests: BatchRequest[], options: BatchOptions = {}): Promise<BatchResult[]> {
    return runBatch(this.transport, requests, options);
  }

  /** Reads one snapshot, or applies all changes or none. The keys must be in one key group of a linearizable bucket. */
  atomic(requests: AtomicRequest[], options: WriteOptions = {}): Promise<Entry[]> {
    return runAtomic(this.transport, requests, options);
  }
}

/**
 * Sends requests whose reads never go back in time, at any node and even with `r: 1`. A session supports `get`, `put`, `delete`,
 * `update` and batches. Other requests, and writes to less than a majority, fail with the code "bad_request".
 */
export class Session extends Store {
  readonly #state: { token: string };

  constructor(transport: Transport, token: string) {
    const session = { token };
    super({ ...transport, send: (request) => transport.send({ ...request, session }) });
    this.#state = session;
  }

  /** The text with which any client of the cluster can continue the session. It fits in a cookie. */
  get token(): string {
    return this.#state.token;
  }
}

/** A client for one cluster. Its only background work is brief probes that requests start, so it does not have to be closed. */
export class Client extends Store {
  /** Each endpoint is the address of a node or a proxy, as host:port or as a URL. In a browser, a path such as "/db" works too. */
  constructor(endpoints: string | readonly string[], options: ClientOptions = {}) {
    checkOptions("a client", options);
    super(new HttpTransport([endpoints].flat(), options));
  }

  /** Starts a session, or continues the one with this token. With an invalid or expired token, requests fail with "bad_session". */
  session(token?: string): Session {
    return new Session(this.transport, token || "new");
  }

  /** Lists the buckets that have properties, by name. */
  async buckets(options: { signal?: AbortSignal } = {}): Promise<BucketInfo[]> {
    checkOptions("a request for buckets or tokens", options);
    const reply = await this.transport.send({ method: "GET", path: "/buckets", options: { signal: options.signal } });
    return reply.json<{ buckets: BucketJSON[] }>("buckets").buckets.map(parseBucket);
  }

  /** Derives a short-lived token for an end user from this client's token. */
  async deriveToken(scope: TokenScope, options: { signal?: AbortSignal } = {}): Promise<{ token: string; expires: Date }> {
    checkOptions("a request for buckets or tokens", options);
    const { maxValue, byteRate, noOverrides, ...rest } = scope;
    const limits = { max_value: maxValue || undefined, byte_rate: byteRate || undefined, no_overrides: noOverrides || undefined };
    const json = { ...limits, ...rest, prefix: encodeText(scope.prefix), ttl: formatDuration(scope.ttl) };
    const reply = await this.transport.send({ method: "POST", path: "/tokens/derive", json, options: { signal: options.signal } });
    const { token, until } = reply.json<{ token: string; until: string }>("token");
    return { token, expires: new Date(until) };
  }

  /** Returns the cluster's time in milliseconds since 1970, to within about two seconds once a node has responded. */
  now(): number {
    return this.transport.clock.now();
  }
}
