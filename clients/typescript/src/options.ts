import type { Duration } from "./encoding.js";
import { badRequest, type StarlingError } from "./errors.js";

export interface ClientOptions {
  /** An access token, or a function that returns one. The function is called again when its token is rejected. */
  token?: string | (() => string | Promise<string>);
  /** Sends the token to the given endpoints even over plain HTTP to another machine, where anyone on the network can read it. */
  allowTokenOverHttp?: boolean;
  /** Sends all requests, in place of the global fetch or Node's faster connections. It must not retry requests itself. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
  /**
   * The maximum number of attempts for one request, across all nodes. The default is 8.
   * A write gets one more if its first attempt succeeds while a retry is still in doubt.
   */
  attempts?: number;
  /**
   * Whether to use the cluster's other nodes while the given ones are down. By default this is off in browsers, with HTTPS,
   * and with a custom fetch, because the nodes are then usually behind a proxy. It is always off with a derived token.
   */
  discovery?: boolean;
  /** Whether to avoid silent nodes, hedge late reads and retry early: see "Silent nodes" in docs/retries.md. The default is true. */
  steering?: boolean;
  /** Receives the error of each attempt that will be retried. The hedge of a late read is not reported. */
  onRetry?: (error: StarlingError) => void;
  /** Replaces Date.now. */
  now?: () => number;
}

export type Quorum = number | "one" | "quorum" | "all" | "each_quorum" | "local_quorum";

/** Options that are left out have the defaults of the bucket or the cluster. */
export interface RequestOptions {
  /** The replication factor. */
  n?: number;
  /** How many replicas must respond to a read. */
  r?: Quorum;
  /** The cluster's time limit for one attempt. Use `signal` to limit all attempts together. */
  timeout?: Duration;
  signal?: AbortSignal;
}

export interface GetOptions extends RequestOptions {
  /** Lets fallback nodes replace unreachable replicas. */
  sloppy?: boolean;
  /** Guarantees that no later read with the same `r` returns an older state. */
  monotonic?: boolean;
  /** Requests a linearizable read, which needs a linearizable bucket. */
  exact?: boolean;
  /** The read reflects at least the writes that this context covers. */
  context?: string;
}

export interface WriteOptions extends RequestOptions {
  /** How many replicas must acknowledge the write. */
  w?: Quorum;
  /** Whether replicas sync the write to disk before they acknowledge it. */
  sync?: boolean;
  /** The ID of an earlier write that this one repeats. By default, the client generates an ID. */
  writeId?: string;
}

export interface ChangeOptions extends WriteOptions, Pick<GetOptions, "sloppy"> {
  /** Atomically with the change, makes the whole key expire after this time. Without it, the expiry stays. */
  ttl?: Duration;
}

export interface Conditions {
  /**
   * An ETag that the key must have, or "*" for any value. An ETag needs a linearizable bucket.
   * With a context, and in `update`, any bucket accepts it, but concurrent writes can then all succeed.
   */
  ifMatch?: string;
  /** An ETag that the key must not have, or "*" for any value. A put with "*" is `exclusive`. */
  ifNoneMatch?: string;
}

interface ReplaceOptions extends WriteOptions, Conditions, Pick<GetOptions, "sloppy"> {
  /** Replaces only the values that this context covers. An explicit undefined, as from the read of a new key, covers none. */
  context?: string | undefined;
  /** Replaces the current values without reading them first. */
  overwrite?: boolean;
}

export interface PutOptions extends ReplaceOptions {
  /** The value's time to live, at least one second. */
  ttl?: Duration;
  /** Sends no context, so the value becomes a sibling of any existing values. */
  blind?: boolean;
  /** Fails with the code "precondition" if the key has a value. At most one of several concurrent exclusive writes succeeds. */
  exclusive?: boolean;
}

export interface DeleteOptions extends ReplaceOptions {
  /** Also deletes the key's collections. */
  items?: boolean;
}

export interface UpdateOptions extends RequestOptions, Conditions, Pick<PutOptions, "w" | "sync" | "sloppy" | "ttl"> {
  /**
   * Keeps the key's expiry time, or its lack of one, so that `ttl` applies only to a new key.
   * It is the default unless `ttl` is set. With false and no `ttl`, the value expires only if its bucket has a TTL.
   */
  keepTTL?: boolean;
}

export interface PatchOptions extends WriteOptions {
  /** An ETag that the key must have. */
  ifMatch?: string;
  /** Creates a key that has no value, instead of failing with the code "not_found". */
  create?: boolean;
}

export interface PageOptions extends RequestOptions {
  /** The maximum number of keys or items to return. */
  limit?: number;
  /** The cursor in `Page.next`. A listing of keys, a set and a hash also take a name. */
  after?: string;
  /** The number of keys or items to fetch per request, up to 1000. */
  pageSize?: number;
}

export interface ListOptions extends PageOptions {
  prefix?: string;
  /** The lowest key, inclusive. */
  start?: string;
  /** The upper bound, exclusive. */
  end?: string;
  reverse?: boolean;
}

export interface PrefixOptions extends Pick<RequestOptions, "timeout" | "signal"> {
  /** The cursor in `Deleted.next`. */
  after?: string;
  /** The number of keys to delete per request, up to 1000. */
  pageSize?: number;
}

const EVERY_CALL = "n r w sync sloppy timeout signal pageSize";
const READ = `${EVERY_CALL} ttl keepTTL writeId overwrite blind exclusive items ifMatch ifNoneMatch`;
const WRITE = `${EVERY_CALL} monotonic exact overwrite blind items`;
const REPLACE = `${WRITE} writeId context ifMatch ifNoneMatch exclusive ttl`;
const REQUEST = "op bucket key value ttl context overwrite blind ifMatch ifNoneMatch";

/**
 * The options that each kind of call accepts. Programs share one object among their calls, so a list also has the options that
 * the call can ignore without harm, such as `w` on a read or `ttl` on a delete.
 */
const ACCEPTED = {
  "a client": "endpoints url token allowTokenOverHttp fetch attempts discovery steering onRetry now",
  "a read": `${READ} context monotonic exact`,
  "a read of a counter, collection or expiry": READ,
  "a listing of keys": `${READ} after limit prefix start end reverse`,
  "a listing of items": `${READ} after limit`,
  "a listing of scores": `${READ} after limit min max reverse`,
  "a query": `${READ} after limit group prefix equals start end reverse values`,
  "the definition of an index": "json type perGroup unique name ready progress skipped",
  "a patch": `${EVERY_CALL} monotonic exact writeId ifMatch create`,
  "a delete by prefix": "timeout signal pageSize after items",
  "a watch": `${READ} prefix cursor fromNow reconnect`,
  "a put": REPLACE,
  "an update": `${REPLACE} keepTTL`,
  "a delete": `${REPLACE} keepTTL`,
  "a write of a counter, collection or expiry": `${WRITE} writeId ttl keepTTL`,
  "the changes to a set": "add remove",
  "the changes to a hash or sorted set": "set add remove",
  "a batch": `${EVERY_CALL} monotonic exact`,
  "an atomic batch": `${EVERY_CALL} monotonic exact writeId`,
  "a request in a batch": `${REQUEST} writeId`,
  "a request in an atomic batch": `${REQUEST} create`,
  "a request for buckets or tokens": `${EVERY_CALL} monotonic exact`,
  "a deletion of properties": `${EVERY_CALL} monotonic exact keepKeys`,
  "a replica": "url bucket prefix merge store onError token allowTokenOverHttp fetch now steering",
  "an edit of a replica": "ttl replaces",
};

/** A program may pass on an entry, an event or the result of a write, for its context or cursor. */
const RESULT_FIELDS = new Set(["key", "siblings", "siblingCount", "context", "etag", "type", "cursor", "holds", "deleted", "expired"]);

const acceptedSets = new Map(Object.entries(ACCEPTED).map(([call, names]) => [call, new Set(names.split(" "))]));

/** Without one of these options, a write would be unconditional, or could count twice. */
const VITAL_OPTION = /^(if|exclusiv|write.?id)/i;
const WRITE_CALLS = new Set<keyof typeof ACCEPTED>([
  "a put", "an update", "a patch", "a delete", "a write of a counter, collection or expiry",
  "a batch", "an atomic batch", "a request in a batch", "a request in an atomic batch",
]);

/** In these calls, any dropped option could delete or return keys that the caller does not mean, or leave a field without its rule. */
const STRICT_CALLS = new Set<keyof typeof ACCEPTED>(["a query", "the definition of an index", "a delete by prefix"]);

/** The warnings that have been printed. The bound holds for a program that passes objects with ever new field names. */
const warnings = new Set<string>();
const MAX_WARNINGS = 100;

/**
 * Reports the options that a call would drop. Types do not catch those in plain JavaScript, or in an object that is spread.
 * Most get only a warning, because a working program may keep fields of its own in the object.
 */
export function checkOptions(call: keyof typeof ACCEPTED, options: object = {}): void {
  const accepted = acceptedSets.get(call);
  const isResult = Object.hasOwn(options, "siblings") || Object.hasOwn(options, "siblingCount");
  for (const name of Object.keys(options)) {
    if (accepted?.has(name) || (isResult && RESULT_FIELDS.has(name))) continue;
    const value: unknown = Reflect.get(options, name);
    // The ETag of a missing key or a lost lock is undefined, so a condition counts even without a value.
    if ((value === undefined || value === false) && !/^if/i.test(name)) continue;
    const simplify = (text: string) => text.toLowerCase().replaceAll("_", "");
    const meant = [...(accepted ?? [])].find((known) => simplify(known) === simplify(name));
    const message = `${call} takes no option "${name}": ${meant ? `write ${meant}` : "remove it, or give it to a call that takes it"}`;
    if (STRICT_CALLS.has(call) || (WRITE_CALLS.has(call) && VITAL_OPTION.test(name))) throw badRequest(message);
    if (!warnings.has(message) && warnings.size < MAX_WARNINGS) {
      warnings.add(message);
      console.warn(`starling: ${message}`);
    }
  }
}

/** Rejects the ETag of a missing key or a lost lock, which is undefined and would be left out of the request. */
export function checkConditions(conditions: Conditions): void {
  if ("ifMatch" in conditions && !conditions.ifMatch) {
    throw badRequest('ifMatch has no ETag, so the write would be unconditional: use ifNoneMatch: "*" for a missing key');
  }
}
