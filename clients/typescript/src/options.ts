import { badRequest, type StarlingError } from "./errors.js";

export interface ClientOptions {
  /** An access token, or a function that returns one. The function is called again when its token is rejected. */
  token?: string | (() => string | Promise<string>);
  /** Replaces the global fetch. It must not retry requests itself. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
  /** The maximum number of attempts for one request, across all nodes. The default is 8. */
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

/** Options that are left out have the defaults of the bucket or the cluster. All durations are in milliseconds. */
export interface RequestOptions {
  /** The replication factor. */
  n?: number;
  /** How many replicas must respond to a read. */
  r?: Quorum;
  /** The cluster's time limit for one attempt. Use `signal` to limit all attempts together. */
  timeout?: number;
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

export interface Conditions {
  /** An ETag that the key must have, or "*" for any value. Conditions are atomic only in a linearizable bucket. */
  ifMatch?: string;
  /** An ETag that the key must not have, or "*" for any value. */
  ifNoneMatch?: string;
}

/** Rejects conditions that would be ignored: a misspelled one, and the ETag of a missing key or a lost lock, which is undefined. */
export function checkConditions(conditions: Conditions): void {
  for (const name of Object.keys(conditions)) {
    if (/^(if|exclusiv|write.?id)/i.test(name) && !["ifMatch", "ifNoneMatch", "exclusive", "writeId"].includes(name)) {
      throw badRequest(`unknown option "${name}": use ifMatch, ifNoneMatch, exclusive or writeId`);
    }
  }
  if ("ifMatch" in conditions && !conditions.ifMatch) {
    throw badRequest('ifMatch has no ETag, so the write would be unconditional: use ifNoneMatch: "*" for a missing key');
  }
}

interface ReplaceOptions extends WriteOptions, Conditions, Pick<GetOptions, "sloppy"> {
  /** Replaces only the values that this context covers. An explicit undefined, as from the read of a new key, covers none. */
  context?: string | undefined;
  /** Replaces the current values without reading them first. */
  overwrite?: boolean;
}

export interface PutOptions extends ReplaceOptions {
  /** The value's time to live, at least one second. */
  ttl?: number;
  /** Sends no context, so the value becomes a sibling of any existing values. */
  blind?: boolean;
  /** Fails with the code "precondition" if the key has a value. At most one of several concurrent exclusive writes succeeds. */
  exclusive?: boolean;
}

export interface DeleteOptions extends ReplaceOptions {
  /** Also deletes the key's collections. */
  items?: boolean;
}

export interface UpdateOptions extends RequestOptions, Pick<PutOptions, "w" | "sync" | "sloppy" | "ttl"> {
  /** Keeps the key's expiry time, or its lack of one. `ttl` then applies only to a new key. This needs Starling 0.7. */
  keepTTL?: boolean;
}

export interface ListOptions extends RequestOptions {
  prefix?: string;
  /** The lowest key, inclusive. */
  start?: string;
  /** The upper bound, exclusive. */
  end?: string;
  /** Continues an earlier listing after this key. */
  after?: string;
  reverse?: boolean;
  /** The number of keys to fetch per request, up to 1000. */
  pageSize?: number;
}
