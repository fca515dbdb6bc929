/** Whether a failed write certainly left nothing behind, or may be visible now or later. */
export type Outcome = "not_applied" | "unknown";

/** A request that has failed after all its attempts. */
export class StarlingError extends Error {
  override name = "StarlingError";
  /** The server's error code, or one of "unreachable", "aborted", "token_unavailable", "bad_response", "bad_request" and "siblings". */
  readonly code: string;
  /** The HTTP status of the last attempt, if it got a response. */
  status?: number;
  /** For a write, "unknown" if any of its attempts may have been applied. Reads have no outcome. */
  outcome?: Outcome;
  /** Pass this ID as `writeId` to repeat the write safely, for up to two minutes. */
  writeId?: string;
  /** The causal context that the write was sent with, or "*" for a delete of all values. A repetition must send the same one. */
  context?: string;
  /** The indexes of the requests that made an atomic batch fail. */
  requests?: number[];
  attempts = 0;
  /** Whether the same request may succeed later. */
  retryable = false;
  /** Whether the cluster has stored the refusal, so that no attempt with this write ID takes effect. */
  final?: boolean;

  constructor(code: string, message: string, fields: Partial<StarlingError> = {}) {
    super(message);
    this.code = code;
    Object.assign(this, fields);
  }
}

export interface ErrorJSON {
  code: string;
  message: string;
  outcome?: Outcome;
  requests?: number[];
  final?: boolean;
}

/** The things that nodes of release 0.8 lack, each with a part of their refusal, which blames the request instead. */
const REFUSALS = {
  "indexes": "a bucket name cannot contain a slash",
  "queries of indexes": "this route accepts prefix, after, start, end, order, include, limit, siblings, any_n, n,",
  "patches": "this path does not support the method",
  "patches in batches": '; a request has "get", "put", "delete" or "check",',
  "deletes by prefix": "missing key",
};

export type Feature = keyof typeof REFUSALS;

/** Rewrites the message of an error if it says that the node lacks the feature. */
export function explainRefusal(body: ErrorJSON, feature?: Feature): ErrorJSON {
  if (!feature || !body.message.includes(REFUSALS[feature])) return body;
  return { ...body, message: `the node does not support ${feature}: upgrade the cluster to release 0.9` };
}

/** Converts an error response to the error of one attempt. */
export function parseError(status: number, body: ErrorJSON, isWrite: boolean): StarlingError {
  const outcome = isWrite ? (body.outcome ?? (status >= 500 ? "unknown" : "not_applied")) : undefined;
  const retryable = [429, 502, 503, 504].includes(status) || (status >= 500 && outcome !== "not_applied");
  return new StarlingError(body.code, body.message, { status, outcome, retryable, requests: body.requests, final: body.final });
}

/** Reads the body of an error response, which may come from a proxy instead of a node. */
export function readErrorBody(status: number, text: string): ErrorJSON {
  try {
    const body = JSON.parse(text);
    if (typeof body.code === "string" && typeof body.message === "string") return body;
  } catch {
    // The text itself is reported below.
  }
  return { code: "bad_response", message: `status ${status}: ${text.slice(0, 200).replace(/\s+/g, " ")}` };
}

/** Converts a failure of a Sender. Only Node reveals that no connection was made, and hence that nothing was sent. */
export function convertNetworkError(url: string, error: unknown): StarlingError {
  const cause = (error as { cause?: { code?: string; syscall?: string; message?: string } } | undefined)?.cause;
  if (/^(Z_|ERR__ERROR_|ZSTD_)/.test(cause?.code ?? "")) {
    const message = `${url}: the data does not match its Content-Encoding: read the key in a batch`;
    return new StarlingError("bad_response", message, { outcome: "unknown", cause: error });
  }
  const unsent = ["connect", "getaddrinfo"].includes(cause?.syscall ?? "") ||
    ["ECONNREFUSED", "UND_ERR_CONNECT_TIMEOUT"].includes(cause?.code ?? "");
  return new StarlingError("unreachable", `${url}: ${cause?.message || cause?.code || error}`, {
    outcome: unsent ? "not_applied" : "unknown", retryable: true, cause: error,
  });
}

/** Returns the error for a request that is rejected before it is sent. */
export function badRequest(message: string): StarlingError {
  return new StarlingError("bad_request", message, { outcome: "not_applied" });
}

/** Returns the error for a delete that has removed a key's values, but has left these types of collections. */
export function reportRemainder(holds: string[]): StarlingError {
  const message = `the key has no value now, but it still has a ${holds.join(" and a ")}: ` +
    "to delete the whole key, call delete with items: true";
  return new StarlingError("wrong_kind", message, { outcome: "unknown", attempts: 1 });
}
