import type { Query } from "./encoding.js";
import { badRequest } from "./errors.js";
import { checkOptions, type PageOptions } from "./options.js";

/** A secondary index on a field of the JSON documents in a bucket. */
export interface IndexDefinition {
  /** The field, as a JSON pointer such as "/email". */
  json: string;
  /** The default is "string". A field of another type is not indexed. */
  type?: "string" | "number";
  /** Keeps a separate index for each key group. A query then names its group, and reads only that group's replicas. */
  perGroup?: boolean;
  /** Makes a write fail with the code "taken" if another key of its group has the same value. It implies `perGroup`. */
  unique?: boolean;
}

/** An index, and the state of its build. */
export interface IndexInfo extends Required<IndexDefinition> {
  name: string;
  /** Whether the index covers the existing data, and serves queries. */
  ready: boolean;
  /** The part of the build that is done, from 0 to 1. */
  progress: number;
  /** The number of older values that exceed the limits of an index, and are not in it. */
  skipped: number;
}

export type IndexJSON = Pick<IndexInfo, "name" | "json" | "type"> & Partial<IndexInfo> & { per_group?: boolean };

/** Use a bigint for an integer beyond Number.MAX_SAFE_INTEGER. It is exact up to 64 bits. */
export type IndexedValue = string | number | bigint;

export interface QueryOptions extends Omit<PageOptions, "n"> {
  /** The key group, without braces. An index that is unique or per group needs it. */
  group?: string;
  /** Selects only the keys that begin with it. It does not shorten the search. */
  prefix?: string;
  /** Selects one indexed value. */
  equals?: IndexedValue;
  /** The lowest indexed value, inclusive. */
  start?: IndexedValue;
  /** The upper bound, exclusive. */
  end?: IndexedValue;
  reverse?: boolean;
  /** With false, the entries have only their keys. */
  values?: boolean;
}

export function encodeDefinition(definition: IndexDefinition): object {
  checkOptions("the definition of an index", definition);
  const { json, type, perGroup, unique } = definition;
  return { json, type, per_group: perGroup, unique };
}

export function parseIndex(fields: IndexJSON): IndexInfo {
  const { name, json, type, per_group: perGroup = false, unique = false, ready = false, progress = 0, skipped = 0 } = fields;
  return { name, json, type, perGroup, unique, ready, progress, skipped };
}

/** Returns the parameters of a query. It rejects the arguments that would select other keys than the caller means. */
export function encodeQuery(index: string, options: QueryOptions): Query {
  checkOptions("a query", options);
  if (typeof index !== "string" || index === "") throw badRequest("the name of the index must be a string that is not empty");
  const { group, prefix, equals, start, end, reverse, values = true } = options;
  if ("equals" in options && equals === undefined) throw badRequest("equals is undefined, so the query would return every key");
  for (const [name, value] of Object.entries({ equals, start, end })) {
    if (!["string", "number", "bigint", "undefined"].includes(typeof value)) throw badRequest(`${name} must be a string or a number`);
  }
  return { index, group, prefix, equals, start, end, order: reverse ? "desc" : undefined, include: values ? "values" : undefined };
}
