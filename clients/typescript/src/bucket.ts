import { Counter, Hash, ItemSet, SortedSet } from "./datatypes.js";
import { decodeName, type Duration, formatDuration, formatPath, parseTime, type Text, toBytes } from "./encoding.js";
import { badRequest, reportRemainder, StarlingError } from "./errors.js";
import { type FeedPage, followFeed, type WatchEvent, watchKeys, type WatchOptions } from "./feed.js";
import {
  encodeDefinition, encodeQuery, type IndexDefinition, type IndexInfo, type IndexJSON, parseIndex, type QueryOptions,
} from "./indexes.js";
import {
  checkConditions, checkOptions, type DeleteOptions, type GetOptions, type ListOptions, type PatchOptions, type PrefixOptions,
  type PutOptions, type RequestOptions, type UpdateOptions, type WriteOptions,
} from "./options.js";
import { fetchItems, fetchPage, type Listing, type Page } from "./paging.js";
import { type BucketInfo, encodeProperties, type NewProperties, parseBucket } from "./properties.js";
import { backoffDelay, sleep } from "./time.js";
import { CONTEXT, isShortfall, LONG_TIMEOUT, type Reply, type Request, type Transport } from "./transport.js";
import {
  type Deleted, encodePatch, type Entry, expandValue, formatExpiry, formatValueHeaders, type MergePatch, parseSibling, parseSiblings,
  parseVersion, type Patched, type Sibling, type Value, type ValueJSON, type Written,
} from "./values.js";

const MAX_UPDATE_ROUNDS = 16;
/** The context in the error of a delete that had none. A repetition with undefined would delete nothing. */
const ALL_VALUES = "*";
/** With this header, the response to a read has no body. Unlike with HEAD, errors still have theirs. */
const WITHOUT_BODY = { "if-none-match": "*" };

type WriteRequest = Pick<Request, "method" | "body" | "query" | "headers" | "hasFallback">;

interface ListingJSON {
  keys: Text[];
  entries?: { key: Text; values: ValueJSON[]; context?: string; etag?: string }[];
}

/** A namespace of keys. It does not have to be created first. */
export class Bucket {
  readonly #transport: Transport;

  constructor(transport: Transport, readonly name: string) {
    this.#transport = transport;
  }

  /** Reads a key. The entry has no siblings if the key has no value, and several after concurrent writes. */
  async get(key: string, options: GetOptions = {}): Promise<Entry> {
    checkOptions("a read", options);
    const reply = await this.#read(key, options);
    const { context, etag } = parseVersion(reply);
    return { key, siblings: parseSiblings(reply), context, etag };
  }

  /** Reads a key's only value. It fails with the code "not_found" if there is none, and with "siblings" if there are several. */
  async getOne(key: string, options: GetOptions = {}): Promise<Sibling> {
    checkOptions("a read", options);
    const reply = await this.#read(key, options);
    const siblings = parseSiblings(reply);
    if (siblings.length === 1) return siblings[0];
    const [code, message] = siblings.length === 0
      ? ["not_found", "the key has no value"]
      : ["siblings", `concurrent writes left ${siblings.length} values: use get to read all, or update to merge them`];
    throw reply.call.recordFailure(new StarlingError(code, message, { status: reply.status }));
  }

  /**
   * Stores a value. Without `context`, it reads the key and replaces every value that it finds, including values that the caller
   * has never seen. To change a value based on its content, use `update`.
   */
  async put(key: string, value: Value, options: PutOptions = {}): Promise<Written> {
    checkOptions("a put", options);
    return this.#put(key, value, options);
  }

  /** With `expires`, the value expires at that time, and the option `ttl` is ignored. */
  async #put(key: string, value: Value, options: PutOptions, expires?: string): Promise<Written> {
    checkConditions(options);
    const full = expandValue(value);
    const { blind, exclusive, overwrite, ttl } = options;
    if (!("context" in options || blind || exclusive || overwrite || options.ifNoneMatch === "*" || hasETag(options))) {
      options = { ...options, context: parseVersion(await this.#readBeforeWrite(key, options, WITHOUT_BODY)).context };
    }
    const query = expires ? { exclusive, expires } : { exclusive, ttl: formatDuration(ttl) };
    return this.#write(key, options, { method: "PUT", body: toBytes(full.data), headers: formatValueHeaders(full), query });
  }

  /**
   * Deletes the values that `context` covers. Without one, it deletes all values, which is atomic in a linearizable bucket.
   * Only `items` also deletes the key's collections. If one remains, this fails with the code "wrong_kind", although the values
   * are gone. A delete with `context` or `ifMatch` is meant only for values, and just reports collections in its result.
   */
  async delete(key: string, options: DeleteOptions = {}): Promise<Written> {
    checkOptions("a delete", options);
    checkConditions(options);
    const { context, ...others } = options;
    if (context === ALL_VALUES) options = others;
    const done = await this.#delete(key, options);
    if (!done.holds || "context" in options || options.ifMatch) return done;
    throw Object.assign(reportRemainder(done.holds), { writeId: done.writeId, context: ALL_VALUES });
  }

  async #delete(key: string, options: DeleteOptions): Promise<Written> {
    const { items, overwrite } = options;
    if (items) {
      options = { ...options, timeout: options.timeout ?? LONG_TIMEOUT };
    } else if (!("context" in options || overwrite)) {
      return this.#deleteAll(key, { ...options, overwrite: true }).catch((error: unknown) => {
        if (error instanceof StarlingError) error.context = ALL_VALUES;
        throw error;
      });
    }
    return this.#write(key, options, { method: "DELETE", query: { items } });
  }

  /** Sends an overwrite. If a read precedes it, its context alone would spare a value that was written in between. */
  async #deleteAll(key: string, options: DeleteOptions): Promise<Written> {
    const { r, w = "quorum", sloppy, ifMatch, ifNoneMatch, writeId } = options;
    // A node checks a condition on a majority, whatever r says. Below a majority, only a context is sure to remove what a read can see.
    const readsFirst = !hasETag(options) && (r || sloppy || ifNoneMatch || (w !== "quorum" && w !== "all"));
    if (!readsFirst) {
      const done = await (ifMatch ? this.#write(key, options, { method: "DELETE" }) : this.#deleteExisting(key, options));
      if (done) return done;
    }
    // A key with only collections must not pass for a missing one.
    const reply = await this.#readBeforeWrite(key, options, { ...WITHOUT_BODY, prefer: ifMatch ? undefined : "handling=strict" });
    const { context } = parseVersion(reply);
    if (reply.status !== 404 || ifMatch) return this.#write(key, { ...options, context }, { method: "DELETE" });
    // Only the cluster knows whether an earlier call with this ID has emptied the key.
    const repeated = readsFirst && writeId ? await this.#deleteExisting(key, options) : undefined;
    return repeated ?? { context, siblingCount: 0, writeId: "" };
  }

  /**
   * Deletes the values in one request. It returns undefined if there are none, or without a majority, which the bucket may not need.
   * The condition keeps a key without a value unchanged, with its expiry. A node recognizes an applied write before it checks that.
   */
  async #deleteExisting(key: string, options: DeleteOptions): Promise<Written | undefined> {
    let writeId: string | undefined;
    try {
      return await this.#write(key, { ...options, ifMatch: "*" }, { method: "DELETE", hasFallback: true });
    } catch (error) {
      if (!(error instanceof StarlingError)) throw error;
      if (error.outcome === "not_applied" && (error.code === "precondition" || isShortfall(error))) return;
      if (error.code !== "precondition") throw error;
      writeId = error.writeId;
    }
    // A refusal records no write ID, so an attempt that is still on its way could remove the key's next value.
    // An unconditional delete under the same ID prevents that.
    try {
      return await this.#write(key, { ...options, writeId }, { method: "DELETE" });
    } catch (error) {
      if (!(error instanceof StarlingError)) throw error;
      if (error.code === "precondition" && error.outcome === "not_applied") return;
      throw markUnknown(error);
    }
  }

  /**
   * Reads a key, and replaces its siblings with the result of `change`. If another client wrote in between, it starts again.
   * Unless the bucket is linearizable, concurrent updates can still leave siblings, which the next call of `change` should merge.
   * The new value has only the content type and metadata that `change` returns. It keeps the key's expiry, unless `ttl` is set.
   * With `ifMatch: "*"`, it fails instead of creating a key.
   */
  async update(key: string, change: (siblings: Sibling[]) => Value | Promise<Value>, options: UpdateOptions = {}): Promise<Written> {
    checkOptions("an update", options);
    const { ifMatch, ifNoneMatch, ...rest } = options;
    const keepTTL = options.keepTTL ?? options.ttl === undefined;
    for (let round = 1; ; round++) {
      const reply = await this.#readBeforeWrite(key, options);
      const { context, etag } = parseVersion(reply);
      const siblings = parseSiblings(reply);
      const matches = (tags?: string) => siblings.length > 0 && (tags === "*" || Boolean(etag && tags?.includes(etag)));
      if ((ifMatch && !matches(ifMatch)) || matches(ifNoneMatch)) {
        throw new StarlingError("precondition", "the key does not satisfy ifMatch or ifNoneMatch", { status: 412, outcome: "not_applied" });
      }
      const expires = keepTTL && siblings.length > 0 ? formatExpiry(siblings) : undefined;
      const value = await change(siblings);
      // An exclusive write is not possible in every bucket, so only the caller's own condition asks for one.
      const condition = reply.status === 404 ? { ifNoneMatch: "*", ...(ifNoneMatch !== "*" && { exclusive: false }) } : { ifMatch: etag };
      try {
        return await this.#put(key, value, { ...rest, context, ...condition }, expires);
      } catch (error) {
        // After an unknown outcome, another round could apply the change twice.
        const lostRace = error instanceof StarlingError && error.code === "precondition" && error.outcome === "not_applied";
        if (!lostRace || round === MAX_UPDATE_ROUNDS) throw error;
      }
      await sleep(backoffDelay(round), options.signal);
    }
  }

  /**
   * Atomically applies a JSON merge patch (RFC 7396) to a document in a linearizable bucket. Each field of the patch replaces that
   * of the document, objects are merged, and null removes a field. The key keeps its expiry and its metadata.
   */
  async patch(key: string, patch: MergePatch, options: PatchOptions = {}): Promise<Patched> {
    checkOptions("a patch", options);
    checkConditions(options);
    const reply = await this.#transport.send({
      method: "PATCH", path: formatPath("kv", this.name, key), options, write: "header", feature: "patches",
      body: toBytes(encodePatch(patch)), query: { create: options.create || undefined },
      headers: { "content-type": "application/merge-patch+json", "if-match": options.ifMatch },
    });
    if (reply.status !== 204) reply.checkOrigin();
    return { ...parseVersion(reply), siblingCount: 1, writeId: reply.call.writeId ?? "", value: parseSiblings(reply)[0] };
  }

  /**
   * Deletes all keys that start with `prefix`, with their collections, and returns their number. It is not atomic, so a key that
   * is written meanwhile may stay. After an error, some keys may be gone: call it again.
   */
  async deletePrefix(prefix: string, options: PrefixOptions = {}): Promise<number> {
    let total = 0;
    try {
      for (;;) {
        const { count, next } = await this.deletePrefixPage(prefix, options);
        total += count;
        if (!next) return total;
        options = { ...options, after: next };
      }
    } catch (error) {
      throw total > 0 && error instanceof StarlingError ? markUnknown(error) : error;
    }
  }

  /** Sends one request of `deletePrefix`. */
  async deletePrefixPage(prefix: string, options: PrefixOptions = {}): Promise<Deleted> {
    checkOptions("a delete by prefix", options);
    if (typeof prefix !== "string" || prefix === "") throw badRequest("the prefix must be a string that is not empty");
    const { timeout = LONG_TIMEOUT, signal, after, pageSize } = options;
    const reply = await this.#transport.send({
      method: "DELETE", path: formatPath("kv", this.name), options: { timeout, signal }, isBulk: true, feature: "deletes by prefix",
      query: { prefix, after: after ?? undefined, limit: pageSize },
    });
    const body = reply.json<{ deleted: number; next?: Text }>("deleted");
    return { count: body.deleted, next: decodeName(body.next ?? "") || undefined };
  }

  /** Lists keys in bytewise order. It fetches pages as the loop proceeds, so the result is not a snapshot. */
  async *keys(options: ListOptions = {}): AsyncGenerator<string> {
    yield* fetchItems(this.#transport, this.#list(options, parseKeys));
  }

  /** Returns one page of `keys`. */
  async keysPage(options: ListOptions = {}): Promise<Page<string>> {
    return fetchPage(this.#transport, this.#list(options, parseKeys));
  }

  /** Lists keys with their values. */
  async *entries(options: ListOptions = {}): AsyncGenerator<Entry> {
    yield* fetchItems(this.#transport, this.#list(options, parseEntries, "values"));
  }

  /** Returns one page of `entries`. */
  async entriesPage(options: ListOptions = {}): Promise<Page<Entry>> {
    return fetchPage(this.#transport, this.#list(options, parseEntries, "values"));
  }

  /**
   * Lists the entries that an index selects, ordered by the indexed value and then by key. The result is not a snapshot: a key
   * whose indexed value changes meanwhile can be missed, or appear twice.
   */
  async *query(index: string, options: QueryOptions = {}): AsyncGenerator<Entry> {
    yield* fetchItems(this.#transport, this.#query(index, options));
  }

  /** Returns one page of `query`. */
  async queryPage(index: string, options: QueryOptions = {}): Promise<Page<Entry>> {
    return fetchPage(this.#transport, this.#query(index, options));
  }

  /**
   * Creates an index, which the cluster builds in the background: see `waitForIndex`. It succeeds if the same index exists.
   * For a unique index it waits until the build is done, and fails with the code "taken" if there are duplicates.
   */
  async createIndex(name: string, definition: IndexDefinition, options: { signal?: AbortSignal } = {}): Promise<void> {
    for (;;) {
      try {
        (await this.#requestIndexes({ method: "PUT", options, json: encodeDefinition(definition) }, name)).json("name");
        return;
      } catch (error) {
        if (!(definition.unique && error instanceof StarlingError && error.code === "not_ready")) throw error;
      }
      await sleep(backoffDelay(this.#transport.attempts), options.signal);
    }
  }

  /** Deletes an index. The documents stay. */
  async dropIndex(name: string, options: { signal?: AbortSignal } = {}): Promise<void> {
    (await this.#requestIndexes({ method: "DELETE", options }, name)).json("name");
  }

  /** Lists the bucket's indexes. */
  async indexes(options: { signal?: AbortSignal } = {}): Promise<IndexInfo[]> {
    return (await this.#requestIndexes({ method: "GET", options })).json<{ indexes: IndexJSON[] }>("indexes").indexes.map(parseIndex);
  }

  /**
   * Returns when an index is ready. It fails with the code "not_found" if the index does not exist.
   * If the token may create indexes, it also finishes the creation of a unique one, and fails with "taken" if there are duplicates.
   */
  async waitForIndex(name: string, options: { signal?: AbortSignal } = {}): Promise<IndexInfo> {
    for (let round = 1; ; round++) {
      const index = (await this.indexes(options)).find((other) => other.name === name);
      if (!index) throw new StarlingError("not_found", `the bucket has no index "${name}"`);
      if (index.ready) return index;
      if (index.unique && index.progress === 1) { // only a request to create the index reports its duplicates
        try {
          await this.#requestIndexes({ method: "PUT", options, json: { json: index.json, type: index.type, unique: true } }, name);
        } catch (error) {
          if (!(error instanceof StarlingError && (error.code === "not_ready" || error.code === "lacks_role"))) throw error;
        }
      }
      await sleep(backoffDelay(round), options.signal);
    }
  }

  /** Yields the existing keys, then a "synced" event, and then each change. It fails over, and runs until `signal` aborts. */
  watch(options: WatchOptions = {}): AsyncGenerator<WatchEvent> {
    return watchKeys(this.#transport, this, options);
  }

  /** Like `watch`, but yields the events in pages, and does not read the values that are too large for an event. */
  feed(options: WatchOptions = {}): AsyncGenerator<FeedPage> {
    return followFeed(this.#transport, this.name, options);
  }

  /** Sets the time to live of a key and its collections, or removes it with null. It returns the expiry time. */
  async expire(key: string, ttl: Duration | null, options: WriteOptions = {}): Promise<Date | undefined> {
    checkOptions("a write of a counter, collection or expiry", options);
    const json = { ttl: ttl === null ? "never" : formatDuration(ttl) };
    return this.#requestExpiry(key, { method: "POST", write: "header", options, json });
  }

  /** Returns a key's expiry time, if it has one. It fails with the code "not_found" if the key does not exist. */
  async expires(key: string, options: RequestOptions = {}): Promise<Date | undefined> {
    checkOptions("a read of a counter, collection or expiry", options);
    return this.#requestExpiry(key, { method: "GET", options });
  }

  /** Returns the bucket's properties and their state, or undefined if it uses the cluster's defaults. */
  async info(options: { signal?: AbortSignal } = {}): Promise<BucketInfo | undefined> {
    checkOptions("a request for buckets or tokens", options);
    const reply = await this.#requestProperties({ method: "GET", options: { signal: options.signal }, allowMissing: true });
    return reply.status === 404 ? undefined : parseBucket(reply.json("bucket"));
  }

  /** Replaces all properties. Those that are left out return to their defaults, except for `policy` and `home`. */
  async setProperties(properties: NewProperties, options: { signal?: AbortSignal } = {}): Promise<BucketInfo> {
    checkOptions("a request for buckets or tokens", options);
    const { signal } = options;
    const reply = await this.#requestProperties({ method: "PUT", options: { signal }, json: encodeProperties(properties) });
    return parseBucket(reply.json("bucket"));
  }

  /** Deletes the properties, if any. It fails if the bucket has keys, unless `keepKeys` is set. */
  async deleteProperties(options: { keepKeys?: boolean; signal?: AbortSignal } = {}): Promise<void> {
    checkOptions("a deletion of properties", options);
    const { keepKeys, signal } = options;
    const query = { keep_keys: keepKeys };
    const reply = await this.#requestProperties({ method: "DELETE", options: { signal }, query, allowMissing: true });
    if (reply.status !== 404) reply.json("bucket");
  }

  counter(key: string): Counter {
    return new Counter(this.#transport, formatPath("counter", this.name, key));
  }

  set(key: string): ItemSet {
    return new ItemSet(this.#transport, formatPath("set", this.name, key));
  }

  hash(key: string): Hash {
    return new Hash(this.#transport, formatPath("hash", this.name, key));
  }

  sortedSet(key: string): SortedSet {
    return new SortedSet(this.#transport, formatPath("zset", this.name, key));
  }

  async #read(key: string, options: GetOptions, headers?: Request["headers"]): Promise<Reply> {
    const { sloppy, monotonic, exact, context } = options;
    const reply = await this.#transport.send({
      method: "GET", path: formatPath("kv", this.name, key), options, allowMissing: true,
      query: { sloppy, monotonic, exact }, headers: { [CONTEXT]: context || undefined, ...headers },
    });
    if (reply.status !== 404) reply.checkOrigin();
    return reply;
  }

  async #readBeforeWrite(key: string, { n, r, w, sloppy, timeout, signal }: UpdateOptions, headers?: Request["headers"]): Promise<Reply> {
    try {
      // A write that needs only its own zone must not wait for a read of the others.
      return await this.#read(key, { n, r: r ?? (w === "local_quorum" ? w : undefined), sloppy, timeout, signal }, headers);
    } catch (error) {
      if (error instanceof StarlingError) error.outcome = "not_applied";
      throw error;
    }
  }

  async #write(key: string, options: PutOptions, { method, body, query, headers, hasFallback }: WriteRequest): Promise<Written> {
    const { context, ifMatch, ifNoneMatch, overwrite, sloppy } = options;
    const reply = await this.#transport.send({
      method, path: formatPath("kv", this.name, key), options, write: "header", body, hasFallback, query: { overwrite, sloppy, ...query },
      headers: { [CONTEXT]: context || undefined, "if-match": ifMatch, "if-none-match": ifNoneMatch, ...headers },
    });
    // A captive portal or a misconfigured proxy responds with 200 to everything.
    if (reply.status !== 204) throw reply.reject(`has status ${reply.status} instead of 204`);
    const siblingCount = Number(reply.headers.get("x-starling-siblings") ?? (method === "PUT" ? 1 : 0));
    const holds = reply.headers.get("x-starling-holds")?.split(", ");
    const version = parseVersion(reply);
    const written: Written = { context: version.context, etag: version.etag, siblingCount, writeId: reply.call.writeId ?? "" };
    if (holds) written.holds = holds;
    return written;
  }

  #list<T>(options: ListOptions, parse: (page: ListingJSON) => T[], include?: "values"): Listing<T> {
    checkOptions("a listing of keys", options);
    const { prefix, start, end, reverse } = options;
    const query = { prefix, start, end, include, order: reverse ? "desc" : undefined };
    return { path: formatPath("kv", this.name), options, query, parse };
  }

  #query(index: string, options: QueryOptions): Listing<Entry> {
    const query = encodeQuery(index, options);
    return { path: formatPath("kv", this.name), options, query, parse: parseEntries, feature: "queries of indexes" };
  }

  #requestIndexes({ options, ...request }: Omit<Request, "path">, ...name: string[]): Promise<Reply> {
    checkOptions("a request for buckets or tokens", options);
    const path = formatPath("buckets", this.name, "indexes", ...name);
    return this.#transport.send({ ...request, path, options: { signal: options.signal }, feature: "indexes" });
  }

  /** A change of properties is idempotent, so it needs no write ID. */
  #requestProperties(request: Omit<Request, "path">): Promise<Reply> {
    return this.#transport.send({ ...request, path: formatPath("buckets", this.name) });
  }

  async #requestExpiry(key: string, request: Omit<Request, "path">): Promise<Date | undefined> {
    const reply = await this.#transport.send({ ...request, path: formatPath("expire", this.name, key) });
    return parseTime(reply.json<{ expires: string | null }>("expires").expires);
  }
}

function parseKeys({ keys }: ListingJSON): string[] {
  return keys.map(decodeName);
}

function parseEntries(page: ListingJSON): Entry[] {
  if (!page.entries) return parseKeys(page).map((key) => ({ key, siblings: [] }));
  return page.entries.map(({ key, values, context, etag }) => (
    { key: decodeName(key), siblings: values.map(parseSibling), context, etag }
  ));
}

/** Corrects the outcome of an error, because an earlier request of the same call may have been applied. */
function markUnknown(error: StarlingError): StarlingError {
  return Object.assign(error, { outcome: "unknown", message: error.message.replace(/not_applied$/, "unknown") });
}

/** A compare-and-swap must get no context, or the cluster would accept it in buckets where several can succeed. */
function hasETag({ ifMatch }: { ifMatch?: string }): boolean {
  return ifMatch !== undefined && ifMatch !== "*";
}
