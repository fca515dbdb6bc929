// Performs the operations of clients/scenarios/scenarios.txt. The argument is the default bucket.
import { createInterface } from "node:readline";
import { toName } from "../src/encoding.js";
import {
  type BatchRequest, type Bucket, Client, type Entry, type Page, type Session, type Sibling, StarlingError, type WatchEvent,
} from "../src/index.js";

type Step = Record<"op" | "bucket" | "key" | "value" | "rival" | "item" | "prefix" | "token" | "type" | "index" | "json", string> & {
  patch: object;
  perGroup?: boolean;
  unique?: boolean;
  endpoints: string[];
  items: string[];
  amount: number;
  ttl?: number;
  max_value?: number;
  byte_rate?: number;
  no_overrides?: boolean;
  home?: boolean;
  skew?: number;
  deadline?: number;
  meta?: Record<string, string>;
  fields: Record<string, string>;
  scores: Record<string, number>;
  requests: Step[];
  lanes: [string, Step][][];
  renewable?: boolean;
  options?: object;
};

let client: Client;
let skew = 0;
let currentToken = ""; // of a renewable client
let session: Session | undefined;
let events: AsyncGenerator<WatchEvent>;

async function perform(op: string, step: Step): Promise<object> {
  if (op === "connect" || op === "jump") skew = step.skew ?? 0;
  if (op === "jump") return {};
  if (op === "connect") {
    currentToken = step.token;
    const settings = { ...step, skew: undefined, renewable: undefined, token: step.renewable ? () => currentToken : step.token };
    client = new Client(step.endpoints, { discovery: false, now: () => Date.now() + 1000 * skew, ...settings });
    session = undefined;
    return {};
  }
  const { key, options } = step;
  const bucket = (session ?? client).bucket(step.bucket ?? process.argv[2]);
  const ttl = step.ttl && step.ttl * 1000;
  switch (op) {
    case "token":
      currentToken = step.token;
      return {};
    case "together": return { results: await Promise.all(step.lanes.map(runLane)) };
    case "session":
      session = client.session(step.token);
      return {};
    case "session.token": return { session: session?.token, advanced: session && session.token > step.token };
    case "derive": {
      const limits = { maxValue: step.max_value, byteRate: step.byte_rate, noOverrides: step.no_overrides };
      const { token, expires } = await client.deriveToken({ role: "write", bucket: bucket.name, prefix: step.prefix, ttl, ...limits });
      return { token, hours: countHours(expires) };
    }
    case "get": return describeEntry(await bucket.get(key, options));
    case "one": return describeEntry({ key, siblings: [await bucket.getOne(key)] });
    case "bucket.set": return bucket.setProperties({ ttl, home: step.home, maxValue: step.max_value });
    case "bucket.get": {
      const found = (await bucket.info())?.properties;
      return { result: found && { ttl: (found.ttl ?? 0) / 1000, home: found.home ?? false, max_value: found.maxValue ?? 0 } };
    }
    case "bucket.listed": return { result: (await client.buckets()).some(({ name }) => name === bucket.name) };
    case "bucket.delete": return { result: await bucket.deleteProperties() };
    case "put": return bucket.put(key, { data: step.value, meta: step.meta, contentType: step.type }, { ...options, ttl });
    case "delete": return bucket.delete(key, options).then((done) => ({ ...done, found: done.writeId !== "" }));
    case "update":
      return bucket.update(key, async (siblings) => {
        if (step.rival) await bucket.put(key, step.rival, { blind: true });
        step.rival = "";
        return [...sortValues(siblings), step.value].join("+");
      }, { ...options, ttl });
    case "expire": return { hours: countHours(await bucket.expire(key, ttl ?? null)) };
    case "expires": return { hours: countHours(await bucket.expires(key)) };
    case "keys": return { result: await collect(bucket.keys(options)) };
    case "entries": return { result: (await collect(bucket.entries(options))).map(describeEntry) };
    case "keys.page": return bucket.keysPage(options);
    case "entries.page": return describePage(await bucket.entriesPage(options));
    case "query": return { result: (await collect(bucket.query(step.index, options))).map(describeEntry) };
    case "query.page": return describePage(await bucket.queryPage(step.index, options));
    case "set.page": return bucket.set(key).itemsPage(options);
    case "hash.page": return bucket.hash(key).itemsPage(options);
    case "zset.page": return bucket.sortedSet(key).itemsPage(options);
    case "patch": return bucket.patch(key, step.patch, options).then(({ value, etag }) => ({ document: value?.text() ?? "", etag }));
    case "deletePrefix": return { result: await bucket.deletePrefix(step.prefix, options) };
    case "deletePrefix.page": return bucket.deletePrefixPage(step.prefix, options);
    case "index.create": {
      const { json, type, perGroup, unique } = step;
      return { result: await bucket.createIndex(step.index, { json, type: type as "number", perGroup, unique }) };
    }
    case "index.wait": return bucket.waitForIndex(step.index);
    case "index.drop": return { result: await bucket.dropIndex(step.index) };
    case "index.list": return { result: (await bucket.indexes()).map(Object.values) };
    case "batch":
    case "atomic": {
      const requests = step.requests.map(({ op, key, value, meta, patch, options }) => (
        { op, key, ...options, bucket: bucket.name, value: patch ?? { data: value, meta } }
      ));
      return { result: (await (session ?? client)[op](requests as BatchRequest[])).map(describeEntry) };
    }
    case "watch":
      await events?.return(undefined);
      events = bucket.watch(step);
      return {};
    case "await": {
      const event: WatchEvent = (await events.next()).value;
      return event.type === "change" ? describeEntry(event) : event;
    }
    default: return { result: await useDataType(op, bucket, step) };
  }
}

async function runLane(lane: [string, Step][]): Promise<object[]> {
  const results = [];
  for (const [op, step] of lane) results.push(await perform(op, step).catch(describeError));
  return results;
}

async function useDataType(op: string, bucket: Bucket, step: Step): Promise<unknown> {
  const { key, item, items, amount, fields, scores } = step;
  const options = { ...step.options, ttl: step.ttl && step.ttl * 1000 };
  switch (op) {
    case "counter.add": return bucket.counter(key).add(amount, options);
    case "counter.get": return bucket.counter(key).get();
    case "set.add": return bucket.set(key).add(items, options);
    case "set.remove": return bucket.set(key).remove(items, options);
    case "set.has": return bucket.set(key).has(item);
    case "set.items": return collect(bucket.set(key).items(step.options));
    case "set.delete": return bucket.set(key).delete();
    case "hash.set": return bucket.hash(key).set(fields, options);
    case "hash.add": return bucket.hash(key).add(item, amount, options);
    case "hash.get": return bucket.hash(key).get(item);
    case "hash.items": return Object.fromEntries(await collect(bucket.hash(key).items(step.options)));
    case "zset.set": return bucket.sortedSet(key).set(scores, options);
    case "zset.score": return bucket.sortedSet(key).score(item);
    case "zset.count": return bucket.sortedSet(key).count();
    case "zset.items": return collect(bucket.sortedSet(key).items(step.options));
    default: throw new Error(`unknown operation ${op}`);
  }
}

async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

function sortValues(siblings: Sibling[]): string[] {
  return siblings.map((s) => toName(s.data)).sort();
}

function countHours(until?: Date): number | undefined {
  return until && Math.round((until.getTime() - Date.now()) / 3_600_000);
}

function describeEntry({ siblings, error, ...rest }: Entry & { error?: StarlingError }): object {
  if (error) return describeError(error);
  const meta = Object.assign({}, ...siblings.map((s) => s.meta));
  return { ...rest, values: sortValues(siblings), meta, hours: countHours(siblings[0]?.expires) };
}

function describePage({ items, next }: Page<Entry>): object {
  return { items: items.map(describeEntry), next };
}

/** Keeps large integers exact. */
function reviveInteger(_: string, value: unknown, { source = "" }: { source?: string } = {}): unknown {
  return /^-?\d{16,}$/.test(source) ? BigInt(source) : value;
}

function describeError(error: unknown): object {
  if (!(error instanceof StarlingError)) throw error;
  const { code, message, outcome, attempts, writeId, context } = error;
  return { error: code, message, outcome, attempts, writeId, sentContext: context };
}

for await (const line of createInterface({ input: process.stdin })) {
  const [op, step] = JSON.parse(line, reviveInteger);
  const signal = step.deadline ? AbortSignal.timeout(1000 * step.deadline) : undefined;
  if (signal) step.options = { ...step.options, signal };
  const result = await perform(op, step).catch((error) => signal?.aborted ? { error: "canceled" } : describeError(error));
  console.log(JSON.stringify(result));
}
