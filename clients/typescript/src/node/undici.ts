// Sends ordinary HTTP requests with undici, the library below Node's fetch. Its dispatcher costs a fifth of the CPU time of fetch.
// The client uses the same dispatcher as fetch, so the process's settings for proxies and certificates apply.
import { BodyCollector, type HttpRequest, type HttpResponse, type Observer } from "../http.js";
import type { Deadline } from "../time.js";

/** undici documents this name as the place of the global dispatcher. The number is the version of the interface below. */
const GLOBAL_DISPATCHER = Symbol.for("undici.globalDispatcher.2");

export const ACCEPT_ENCODING = "gzip, deflate";
/** fetch adds these headers. Proxies use them to compress responses, to bypass their caches, and to filter clients. */
const FETCH_HEADERS = ["accept-encoding", ACCEPT_ENCODING, "cache-control", "no-cache", "pragma", "no-cache", "user-agent", "node"];

interface Controller {
  abort(reason: unknown): void;
}

export interface Dispatcher {
  dispatch(request: { origin: string; path: string; method: string; headers: string[]; body?: Uint8Array }, handler: Handler): boolean;
}

/** Returns the dispatcher that fetch would use now, or undefined if the runtime has none with this interface. */
export function findDispatcher(): Dispatcher | undefined {
  const globals = globalThis as { [GLOBAL_DISPATCHER]?: Dispatcher; Headers?: unknown };
  // Node loads undici when a program first uses one of its classes.
  return globals[GLOBAL_DISPATCHER] ?? (globals.Headers ? globals[GLOBAL_DISPATCHER] : undefined);
}

/**
 * Reports whether a dispatcher connects directly and with Node's default TLS settings, as a shared connection does. undici has no
 * public way to tell, so any dispatcher that does not look exactly like an Agent without options counts as customized.
 */
export function isDefaultAgent(dispatcher: Dispatcher): boolean {
  const fields = new Map(Object.getOwnPropertySymbols(dispatcher).map((key) => [key.description, Reflect.get(dispatcher, key)]));
  const options: object | undefined = fields.get("options");
  const hasInterceptors = dispatcher.dispatch !== Object.getPrototypeOf(dispatcher)?.dispatch;
  return dispatcher.constructor?.name === "Agent" && fields.get("factory")?.name === "defaultFactory" && !hasInterceptors &&
    options !== undefined && Object.values(options).every((value) => value === undefined || value === Infinity);
}

/** Sends a request like `Sender.send`, but leaves the body compressed. */
export function dispatch(dispatcher: Dispatcher, request: HttpRequest, deadline: Deadline, observer: Observer): Promise<HttpResponse> {
  const { method, address: { origin, prefix }, path, query, headers, body } = request;
  return new Promise((resolve, reject) => {
    if (deadline.aborted) return reject(deadline.reason);
    const options = { origin, path: `${prefix}/v1${path}${query}`, method, headers: headers.concat(FETCH_HEADERS), body };
    dispatcher.dispatch(options, new Handler(deadline, observer, resolve, reject));
  });
}

/** Receives the events of one request from undici. */
class Handler {
  #controller?: Controller;
  #response?: { status: number; headers: Map<string, string>; collector: BodyCollector };

  constructor(
    readonly deadline: Deadline,
    readonly observer: Observer,
    readonly resolve: (response: HttpResponse) => void,
    readonly reject: (error: unknown) => void,
  ) {
    deadline.addEventListener("abort", () => {
      reject(deadline.reason);
      this.#controller?.abort(deadline.reason);
    });
  }

  /** undici calls this once it has a connection, and before it writes the request. */
  onRequestStart(controller: Controller): void {
    this.#controller = controller;
    if (this.deadline.aborted) controller.abort(this.deadline.reason);
  }

  onResponseStart(_: Controller, status: number, fields: Record<string, string | string[]>): void {
    if (status < 200) return;
    const headers = new Map<string, string>();
    for (const name in fields) {
      const value = fields[name];
      headers.set(name, Array.isArray(value) ? value.join(", ") : value);
    }
    this.observer.noteHeaders(status, headers);
    this.#response = { status, headers, collector: new BodyCollector(headers, this.observer) };
  }

  onResponseData(_: Controller, chunk: Uint8Array): void {
    this.#response?.collector.add(chunk);
  }

  onResponseEnd(controller: Controller): void {
    if (!this.#response) return this.onResponseError(controller, new Error("the response has no status"));
    const { status, headers, collector } = this.#response;
    this.#controller = undefined;
    this.resolve({ status, headers, body: collector.join() });
  }

  onResponseError(_: Controller, cause: Error): void {
    this.#controller = undefined;
    this.reject(new Error("the request has failed", { cause }));
  }
}
