// Chooses the connection for each request in Node. The files in this folder get Node's modules from process.getBuiltinModule when
// they need them, so that bundlers and browsers never see an import of one.
import { type Address, FetchSender, type HttpRequest, type HttpResponse, type Observer, type Sender } from "../http.js";
import { LARGE_BODY } from "../steering.js";
import type { Deadline } from "../time.js";
import { SharedConnection } from "./connection.js";
import { decompress } from "./decompress.js";
import { dispatch, type Dispatcher, findDispatcher, isDefaultAgent } from "./undici.js";

/** Matches the paths that a node serves on a shared connection, and captures the bucket. */
const KEY_PATH = /^\/(?:kv|counter|set|hash|zset|expire)\/([^/]+)\/./;
/** After a read that was declined or has returned more than this, the bucket's next reads use ordinary connections. */
const LARGE_RESPONSE = 60 * 1024;
const ORDINARY_READS = 16;
const MAX_LARGE_BUCKETS = 1024;

class NodeSender implements Sender {
  readonly #fetch = new FetchSender();
  /** The connection of each origin. A retired one stays here for as long as the origin must not get a new one. */
  readonly #connections = new Map<string, SharedConnection>();
  /** For each bucket with large values, the number of reads that still use ordinary connections. */
  readonly #largeBuckets = new Map<string, number>();
  #dispatcher?: Dispatcher;
  #isDirect = false;

  async send(request: HttpRequest, deadline: Deadline, observer: Observer): Promise<HttpResponse> {
    const dispatcher = findDispatcher();
    // A watch is one long request, so it would gain little.
    if (!dispatcher || request.stream) return this.#fetch.send(request, deadline, observer);
    const { origin } = request.address;
    const bucket = this.#findSharedBucket(dispatcher, request);
    const mayShare = bucket !== undefined && !this.#claimOrdinaryRead(request, bucket);
    const call = mayShare ? this.#connections.get(origin)?.startCall(request, deadline) : undefined;
    let response = call && (await call);
    if (response) {
      observer.noteHeaders(response.status, response.headers);
    } else {
      if (mayShare && call) this.#noteLargeRead(request, bucket);
      response = await dispatch(dispatcher, request, deadline, observer);
      // Only a node that has just responded gets a connection, because an attempt to connect keeps the process alive.
      if (mayShare) this.#openConnection(origin);
    }
    if (bucket !== undefined && response.body.length > LARGE_RESPONSE) this.#noteLargeRead(request, bucket);
    const encoding = response.headers.get("content-encoding");
    return encoding ? decompress(response, encoding) : response;
  }

  noteFailedProbe({ origin }: Address): void {
    this.#connections.get(origin)?.retire();
  }

  /** Returns the request's bucket if a shared connection can carry the request. */
  #findSharedBucket(dispatcher: Dispatcher, { address, path, body }: HttpRequest): string | undefined {
    if (dispatcher !== this.#dispatcher) [this.#dispatcher, this.#isDirect] = [dispatcher, isDefaultAgent(dispatcher)];
    return this.#isDirect && !address.prefix && (body?.length ?? 0) <= LARGE_BODY ? KEY_PATH.exec(path)?.[1] : undefined;
  }

  #openConnection(origin: string): void {
    if (this.#connections.has(origin)) return;
    const forget = () => this.#connections.delete(origin);
    this.#connections.set(origin, new SharedConnection(origin, (delay) => {
      if (delay === 0) forget();
      else process.getBuiltinModule("node:timers").setTimeout(forget, delay).unref();
    }));
  }

  #noteLargeRead({ method }: HttpRequest, bucket: string): void {
    if (method !== "GET") return;
    if (this.#largeBuckets.size >= MAX_LARGE_BUCKETS) this.#largeBuckets.clear();
    this.#largeBuckets.set(bucket, ORDINARY_READS);
  }

  /** Reports whether the request is one of the reads that follow a large one, and counts it. */
  #claimOrdinaryRead({ method }: HttpRequest, bucket: string): boolean {
    const remaining = method === "GET" && this.#largeBuckets.get(bucket);
    if (!remaining) return false;
    if (remaining === 1) this.#largeBuckets.delete(bucket);
    else this.#largeBuckets.set(bucket, remaining - 1);
    return true;
  }
}

let sender: NodeSender | undefined;

/**
 * Returns the sender for Node, or undefined in other runtimes, including those that imitate Node. All clients of a process use the same
 * connections, so a program may create a client for each task, and never has to close one.
 */
export function findNodeSender(): Sender | undefined {
  return globalThis.navigator?.userAgent?.startsWith("Node.js/") ? (sender ??= new NodeSender()) : undefined;
}
