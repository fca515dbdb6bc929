// Converts between the application's values and stored values. Data is copied, so that the application cannot change a stored row.

import { Sibling, type Value } from "../index.js";
import { describeDocument } from "../values.js";
import type { Resolver } from "./outbox.js";
import { labelName } from "./remote.js";
import type { Problem, Version } from "./row.js";

/** A LocalEntry is a key as this device sees it. */
export interface LocalEntry {
  /** The key without the replica's prefix. */
  key: string;
  /** The values: none for a missing key, and several for a conflict that the merge function has not resolved. */
  siblings: Sibling[];
  /** True while the server has not acknowledged an edit of this key. */
  pending: boolean;
  problem?: Problem;
}

/** A Conflict describes values that were written without seeing each other. */
export interface Conflict {
  key: string;
  /** The values that this device's edit started from. It is empty for a new key, and for siblings that come from the server. */
  base: Sibling[];
  /** This device's value, or undefined if it deleted the key. Without a local edit, this is the first of the siblings. */
  mine: Sibling | undefined;
  /** The other values. It is empty if the key has no value on the server. */
  theirs: Sibling[];
  /** True if an upload got no response, so that other devices may already have merged or deleted this edit. */
  maybeApplied: boolean;
}

/** A Merge returns the merged value, null to delete the key, or undefined to keep all values. It must be idempotent. */
export type Merge = (conflict: Conflict) => Value | null | undefined;

export function toSibling({ data, contentType, contentEncoding, meta, expires }: Version): Sibling {
  return new Sibling(data.slice(), { contentType, contentEncoding, meta: { ...meta }, expires: expires ? new Date(expires) : undefined });
}

export function toVersion(value: Value): Version {
  const fields: Exclude<Value, string | Uint8Array> = typeof value === "string" || value instanceof Uint8Array ? { data: value } : value;
  if (typeof fields?.data !== "string" && !(fields?.data instanceof Uint8Array)) {
    throw new TypeError("invalid value: use a string, a Uint8Array or json(object), and do not return a promise");
  }
  const problem = fields === value && describeDocument(fields);
  if (problem) throw new TypeError(`invalid value: ${problem}`);
  const { data, contentType } = fields;
  const meta = Object.fromEntries(Object.entries(fields.meta ?? {}).map(([name, text]) => [name.toLowerCase(), text]));
  if (labelName in meta) throw new TypeError(`the metadata name "${labelName}" is reserved for offline sync: use another name`);
  if (fields.contentEncoding) throw new TypeError("contentEncoding is not synchronized: name the encoding in meta instead");
  return { data: typeof data === "string" ? new TextEncoder().encode(data) : new Uint8Array(data), contentType, meta };
}

/** Adapts the merge function to stored values. If it throws, the conflict stays visible. */
export function createResolver(key: string, merge: Merge | undefined, onError: (error: unknown) => void): Resolver {
  return ({ base, mine, theirs, maybeApplied }) => {
    try {
      const values = { base: base.map(toSibling), mine: mine && toSibling(mine), theirs: theirs.map(toSibling) };
      const merged = merge?.({ key, ...values, maybeApplied });
      return merged === undefined || merged === null ? merged : toVersion(merged);
    } catch (error) {
      onError(error);
      return undefined;
    }
  };
}
