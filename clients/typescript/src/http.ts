// The interface between the retry logic and the code that moves bytes, and its implementation with fetch.
import type { ClientOptions } from "./options.js";
import type { Deadline } from "./time.js";

/** The parts of an endpoint's URL. `prefix` is its path, without a trailing slash. */
export interface Address {
  readonly url: string;
  readonly origin: string;
  readonly prefix: string;
}

export interface HttpRequest {
  method: string;
  address: Address;
  /** The percent-encoded path below /v1. */
  path: string;
  /** Empty, or a question mark and the parameters. */
  query: string;
  /** Names in lower case, each followed by its value. They contain only characters that HTTP can carry. */
  headers: string[];
  body?: Uint8Array;
  /** Asks for the body of a successful response as a stream. */
  stream?: boolean;
}

/** Names are in lower case. The values of a repeated header are joined with commas. */
export interface ResponseHeaders {
  get(name: string): string | null | undefined;
  has(name: string): boolean;
  forEach(visit: (value: string, name: string) => void): void;
}

export interface HttpResponse {
  status: number;
  headers: ResponseHeaders;
  /** Decompressed as fetch would do it. It has an ArrayBuffer of its own, so the caller may keep and change it. */
  body: Uint8Array<ArrayBuffer>;
  reader?: ReadableStreamDefaultReader<Uint8Array>;
}

/** Follows the arrival of a response. */
export interface Observer {
  noteHeaders(status: number, headers: ResponseHeaders): void;
  /** Reports progress of a body that arrives in parts, and that has at least this size. */
  noteProgress(size: number): void;
}

/** Sends each request at most once, and follows no redirects. */
export interface Sender {
  /** Fails like fetch: with the deadline's reason if that aborts, and otherwise with an error whose `cause` is the network's error. */
  send(request: HttpRequest, deadline: Deadline, observer: Observer): Promise<HttpResponse>;
  /** Reports that a node has failed a probe, so that its connections may be dead. */
  noteFailedProbe?(address: Address): void;
}

/** Removes the spaces around a header's value. String.trim would also remove the byte 0xa0, which can be part of a UTF-8 character. */
export function trimSpaces(text: string, start = 0, end = text.length): string {
  while (start < end && text[start] === " ") start++;
  while (end > start && text[end - 1] === " ") end--;
  return text.slice(start, end);
}

export class FetchSender implements Sender {
  readonly #fetch: ClientOptions["fetch"];

  constructor(fetch?: ClientOptions["fetch"]) {
    this.#fetch = fetch;
  }

  fetch(url: string, init: RequestInit): Promise<Response> {
    // Browsers refuse to run fetch as a method of another object.
    return (this.#fetch ?? fetch)(url, init);
  }

  async send(request: HttpRequest, { signal }: Deadline, observer: Observer): Promise<HttpResponse> {
    const { method, address, path, query, stream } = request;
    const body = request.body as Uint8Array<ArrayBuffer> | undefined;
    const headers = new Headers();
    for (let i = 0; i < request.headers.length; i += 2) headers.append(request.headers[i], request.headers[i + 1]);
    const init: RequestInit = { method, headers, body, signal, redirect: "manual", cache: "no-store" };
    const response = await this.fetch(`${address.url}/v1${path}${query}`, init);
    observer.noteHeaders(response.status, response.headers);
    const reader = stream && response.ok ? response.body?.getReader() : undefined;
    const content = reader ? new Uint8Array() : await readBody(response, observer);
    return { status: response.status, headers: response.headers, body: content, reader };
  }
}

async function readBody(response: Response, observer: Observer): Promise<Uint8Array<ArrayBuffer>> {
  const collector = new BodyCollector(response.headers, observer);
  // Some replacements for fetch have no web streams.
  const reader = response.body?.getReader?.();
  if (!reader) return new Uint8Array(await response.arrayBuffer());
  for (let part = await reader.read(); !part.done; part = await reader.read()) collector.add(part.value);
  return collector.join();
}

/** Collects the parts of a body, and reports the progress. */
export class BodyCollector {
  readonly #chunks: Uint8Array[] = [];
  readonly #announced: number;
  #size = 0;

  constructor(headers: ResponseHeaders, readonly observer: Observer) {
    this.#announced = Number(headers.get("content-length")) || 0;
    observer.noteProgress(this.#announced);
  }

  add(chunk: Uint8Array): void {
    this.#chunks.push(chunk);
    this.#size += chunk.length;
    this.observer.noteProgress(Math.max(this.#announced, this.#size));
  }

  join(): Uint8Array<ArrayBuffer> {
    const body = new Uint8Array(this.#size);
    let offset = 0;
    for (const chunk of this.#chunks) {
      body.set(chunk, offset);
      offset += chunk.length;
    }
    return body;
  }
}
