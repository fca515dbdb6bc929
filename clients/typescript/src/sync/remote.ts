// The server as the synchronizer sees it. Requests travel in batches, because a browser sends a CORS preflight for each new URL.

import { type Client, type FeedEvent, type Sibling, StarlingError } from "../index.js";
import { sleep } from "../time.js";
import { reserveStream } from "./locks.js";
import type { Problem, Summary, Version } from "./row.js";

/** The name of the metadata entry that holds Version.label. */
export const labelName = "edit";

// JSON can make data six times as large, and the server accepts 3 MiB.
const maxBatchBytes = 400_000;
const pollInterval = 2000;

export interface RequestError extends Problem {
  status?: number;
  outcome?: "not_applied" | "unknown";
}

export interface ReadResult {
  values: Version[];
  context?: string;
  error?: RequestError;
}

/** A Write replaces or deletes the values that its context covers. */
export interface Write {
  key: string;
  value?: Version;
  context?: string;
  ttl?: number;
}

export interface WriteResult {
  context?: string;
  error?: RequestError;
}

/** A FeedPage stands for these events in order: an optional reset, changes, and optionally the event that the feed has caught up. */
export interface FeedPage {
  reset: boolean;
  changes: Map<string, { values: Summary[]; context?: string }>;
  synced: boolean;
  cursor: string;
}

/** A Remote accesses the keys below one prefix. Its methods throw if a failure is not specific to a key. */
export interface Remote {
  read(keys: string[], signal: AbortSignal): Promise<Map<string, ReadResult>>;
  /** Yields the results of each request as they arrive. */
  write(writes: Write[], signal: AbortSignal): AsyncIterable<Map<string, WriteResult>>;
  /** Follows the change feed until the connection breaks. */
  watch(cursor: string | undefined, signal: AbortSignal): AsyncIterable<FeedPage>;
  /** Returns the cluster's time. */
  now(): number;
}

/** Reports whether another attempt would fail too, even with a new context and write ID. */
export function isRejection({ status, code }: RequestError): boolean {
  return status === 403 || status === 413 || ["bad_request", "linked_bucket", "too_large", "too_many_siblings", "wrong_kind"].includes(code);
}

/** Reports whether a read failed because of its key, and not because the cluster is busy or unreachable. */
export function isUnreadable({ status, code }: RequestError): boolean {
  return code === "stale" || (status !== undefined && ![401, 403, 408, 429, 502, 503, 504].includes(status));
}

/** Converts an error to plain data, which can be sent to other tabs. Every error that does not come from storage has a code. */
export function describeError(error: unknown): Problem {
  const { code, message } = Object(error);
  return { code: typeof code === "string" ? code : "storage", message: String(message ?? error) };
}

export function createRemote(client: Client, bucket: string, prefix: string): Remote {
  async function readBatch(keys: string[], signal: AbortSignal): Promise<ReadResult[]> {
    const requests = keys.map((key) => ({ op: "get" as const, bucket, key: prefix + key }));
    const results = await client.batch(requests, { r: "quorum", monotonic: true, signal });
    return results.map(({ siblings, context, error }) => ({ values: siblings.map(decodeValue), context, error }));
  }

  async function writeBatch(writes: Write[], signal: AbortSignal): Promise<WriteResult[]> {
    const options = { w: "quorum" as const, signal };
    const first = writes[0];
    if (first.value && estimateSize(first) > maxBatchBytes) {
      const { context, ttl } = first;
      return [await client.bucket(bucket).put(prefix + first.key, encodeValue(first.value), { ...options, context, ttl })];
    }
    const requests = writes.map(({ key, value, context, ttl }) => {
      const target = { bucket, key: prefix + key, context };
      return value ? { op: "put" as const, ...target, value: encodeValue(value), ttl } : { op: "delete" as const, ...target };
    });
    return client.batch(requests, options);
  }

  return {
    async read(keys, signal) {
      const results = await isolateRejections(keys, (part) => readBatch(part, signal));
      return new Map(keys.map((key, i) => [key, { values: [], ...results[i] }]));
    },
    async *write(writes, signal) {
      for (const batch of splitWrites(writes)) {
        const results = await isolateRejections(batch, (part) => writeBatch(part, signal));
        yield new Map(batch.map(({ key }, i) => [key, results[i]]));
      }
    },
    async *watch(cursor, signal) {
      let synced = false;
      while (!signal.aborted) {
        // Without a reserved stream, the replica polls: it disconnects whenever it has caught up.
        const release = await reserveStream();
        try {
          for await (const chunk of client.bucket(bucket).feed({ prefix, cursor, reconnect: false, signal })) {
            const page = decodePage(chunk.events, chunk.cursor, prefix);
            synced &&= !page.reset;
            yield { ...page, synced: page.synced && !synced };
            synced ||= page.synced;
            cursor = page.cursor;
            if (page.synced && !release) break;
          }
        } finally {
          release?.();
        }
        await sleep(pollInterval, signal);
      }
    },
    now: () => client.now(),
  };
}

// Sends a batch. If the server or a proxy rejects it as a whole, this sends its halves, to find the requests that are at fault.
async function isolateRejections<T, R>(items: T[], send: (items: T[]) => Promise<R[]>): Promise<(R | { error: RequestError })[]> {
  try {
    return await send(items);
  } catch (error) {
    if (!(error instanceof StarlingError) || !isRejection(error)) throw error;
    // A proxy's response has no error code.
    if (items.length === 1) return [{ error: error.status === 413 ? Object.assign(error, { code: "too_large" }) : error }];
    const half = items.length >> 1;
    return [...(await isolateRejections(items.slice(0, half), send)), ...(await isolateRejections(items.slice(half), send))];
  }
}

function estimateSize({ key, value }: Write): number {
  return key.length + (value?.data.length ?? 0);
}

// Groups writes into batches, with the smallest first. A value that exceeds maxBatchBytes is the only one in its batch.
function splitWrites(writes: Write[]): Write[][] {
  const batches: Write[][] = [];
  let size = Infinity;
  for (const write of [...writes].sort((a, b) => estimateSize(a) - estimateSize(b))) {
    if (size + estimateSize(write) > maxBatchBytes) {
      batches.push([]);
      size = 0;
    }
    batches.at(-1)!.push(write);
    size += estimateSize(write);
  }
  return batches;
}

function encodeValue({ data, contentType, meta, label }: Version) {
  return { data, contentType, meta: { ...meta, [labelName]: label! } };
}

function decodeSummary(value: Pick<Sibling, "contentType" | "contentEncoding" | "meta" | "expires"> & { length?: number }): Summary {
  const { [labelName]: label, ...meta } = value.meta;
  const { contentType, contentEncoding, length } = value;
  return { label, meta, contentType, contentEncoding, length, expires: value.expires?.getTime() };
}

function decodeValue(sibling: Sibling): Version {
  return { ...decodeSummary(sibling), data: sibling.data };
}

function decodePage(events: FeedEvent[], cursor: string, prefix: string): FeedPage {
  let page: FeedPage = { reset: false, changes: new Map(), synced: false, cursor };
  for (const event of events) {
    if (event.type === "reset") {
      page = { reset: true, changes: new Map(), synced: false, cursor };
    } else if (event.type === "synced") {
      page.synced = true;
    } else {
      const values = [...event.siblings.map(decodeValue), ...event.omitted.map(decodeSummary)];
      page.changes.set(event.key.slice(prefix.length), { values, context: event.context });
    }
  }
  return page;
}
