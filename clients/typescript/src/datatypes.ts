import { decodeField, decodeName, encodeField, encodeText, formatDuration, type Query, type Text } from "./encoding.js";
import { badRequest } from "./errors.js";
import { type ChangeOptions, checkOptions, type PageOptions, type RequestOptions, type WriteOptions } from "./options.js";
import { fetchItems, fetchPage, type Listing, type Page } from "./paging.js";
import { LONG_TIMEOUT, type Transport } from "./transport.js";

/** The result of a change to a collection. */
export interface Changed {
  /** The number of items that were new. */
  added: number;
  /** The number of items that existed and were removed. */
  removed: number;
  /** The new values of the items that were incremented. */
  values: Record<string, number>;
}

export interface ScoreOptions extends PageOptions {
  /** The lowest score, inclusive. */
  min?: number;
  /** The highest score, inclusive. */
  max?: number;
  reverse?: boolean;
}

class DataType {
  constructor(protected readonly transport: Transport, protected readonly path: string) {}

  /** Deletes the counter or the whole collection, and returns the number of items that it had. */
  async delete(options: WriteOptions = {}): Promise<number> {
    checkOptions("a write of a counter, collection or expiry", options);
    options = { ...options, timeout: options.timeout ?? LONG_TIMEOUT };
    return (await this.transport.send({ method: "DELETE", path: this.path, write: "header", options })).json<Changed>("removed").removed;
  }

  protected async read<T>(query: Query, options: RequestOptions = {}): Promise<T> {
    checkOptions("a read of a counter, collection or expiry", options);
    return (await this.transport.send({ method: "GET", path: this.path, query, options })).json("value", "count", "items");
  }

  protected async write<T>(json: object, options: ChangeOptions = {}): Promise<T> {
    if (typeof options !== "object") throw badRequest(`the options must be an object, such as { ttl: "30m" }, and not ${options}`);
    checkOptions("a write of a counter, collection or expiry", options);
    const query = { ttl: formatDuration(options.ttl ?? undefined), sloppy: options.sloppy || undefined };
    if (query.ttl && "keepTTL" in options && options.keepTTL) {
      throw badRequest("keepTTL applies only to update: omit ttl to keep the key's expiry, or omit keepTTL to renew it");
    }
    return (await this.transport.send({ method: "POST", path: this.path, write: "header", json, query, options })).json("value", "added");
  }
}

/** A number whose concurrent increments all count. Values beyond Number.MAX_SAFE_INTEGER are returned rounded. */
export class Counter extends DataType {
  /** Returns the value, or 0 if the counter does not exist. */
  async get(options?: RequestOptions): Promise<number> {
    return (await this.read<{ value: number }>({}, options)).value;
  }

  /** Returns the new value. Concurrent increments may return the same value, unless the bucket is linearizable. */
  async add(amount: number, options?: ChangeOptions): Promise<number> {
    return (await this.write<{ value: number }>({ add: checkFinite(amount) }, options)).value;
  }

  async set(value: number, options?: ChangeOptions): Promise<void> {
    await this.write({ set: checkFinite(value) }, options);
  }
}

abstract class Collection<Item, Options extends PageOptions = PageOptions> extends DataType {
  /** Yields the items. It fetches pages as the loop proceeds, so the result is not a snapshot. */
  async *items(options?: Options): AsyncGenerator<Item> {
    yield* fetchItems(this.transport, this.list(options));
  }

  /** Returns one page of `items`. */
  async itemsPage(options?: Options): Promise<Page<Item>> {
    return fetchPage(this.transport, this.list(options));
  }

  async count(options?: RequestOptions): Promise<number> {
    return (await this.read<{ count: number }>({ count: true }, options)).count;
  }

  /** Removes items, and returns how many of them existed. */
  async remove(items: string[], options?: ChangeOptions): Promise<number> {
    return (await this.applyChange({ remove: items.map(encodeText) }, options)).removed;
  }

  protected async applyChange(json: object, options?: ChangeOptions): Promise<Changed> {
    const { added, removed, values = {} } = await this.write<Changed>(json, options);
    return { added, removed, values: Object.fromEntries(Object.entries(values).map(([name, value]) => [decodeField(name), value])) };
  }

  protected abstract list(options?: Options): Listing<Item>;
}

/** A set of strings, in bytewise order. If one client adds an item while another removes it, the item stays. */
export class ItemSet extends Collection<string> {
  /** Adds items, and returns how many of them were new. */
  async add(items: string[], options?: ChangeOptions): Promise<number> {
    return (await this.change({ add: items }, options)).added;
  }

  /** Adds and removes up to 1000 items atomically. */
  async change(changes: { add?: string[]; remove?: string[] }, options?: ChangeOptions): Promise<Changed> {
    checkOptions("the changes to a set", changes);
    const { add, remove } = changes;
    return this.applyChange({ add: add?.map(encodeText), remove: remove?.map(encodeText) }, options);
  }

  async has(item: string, options?: RequestOptions): Promise<boolean> {
    return (await this.read<{ items: Text[] }>({ item }, options)).items.length > 0;
  }

  protected list(options: PageOptions = {}): Listing<string> {
    checkOptions("a listing of items", options);
    return { path: this.path, options, parse: ({ items }: { items: Text[] }) => items.map(decodeName) };
  }
}

/** A collection whose items have values. For one item, the later write wins and all increments count. */
abstract class Mapping<V extends string | number, Options extends PageOptions = PageOptions> extends Collection<[string, V], Options> {
  /** Assigns values, and returns how many of the items were new. */
  async set(values: Record<string, V>, options?: ChangeOptions): Promise<number> {
    return (await this.change({ set: values }, options)).added;
  }

  /** Increments an item, and returns its new value. */
  async add(item: string, amount: number, options?: ChangeOptions): Promise<number> {
    return Object.values((await this.change({ add: { [item]: amount } }, options)).values)[0];
  }

  /** Assigns, increments and removes up to 1000 items atomically. */
  async change(
    changes: { set?: Record<string, V>; add?: Record<string, number>; remove?: string[] },
    options?: ChangeOptions,
  ): Promise<Changed> {
    checkOptions("the changes to a hash or sorted set", changes);
    const { set, add, remove } = changes;
    return this.applyChange({ set: set && encodeValues(set), add: add && encodeValues(add), remove: remove?.map(encodeText) }, options);
  }
}

/** Fields with string values. Pages follow the bytewise order of the fields, but the items of one page have no particular order. */
export class Hash extends Mapping<string> {
  async get(field: string, options?: RequestOptions): Promise<string | undefined> {
    return Object.values((await this.read<{ items: Record<string, Text> }>({ field }, options)).items).map(decodeName)[0];
  }

  protected list(options: PageOptions = {}): Listing<[string, string]> {
    checkOptions("a listing of items", options);
    return {
      path: this.path, options,
      parse: ({ items }: { items: Record<string, Text> }) => Object.entries(items).map(([f, value]) => [decodeField(f), decodeName(value)]),
    };
  }
}

type ScoresJSON = { item: Text; score: number }[];

/** Items with scores, ordered by score. */
export class SortedSet extends Mapping<number, ScoreOptions> {
  async score(item: string, options?: RequestOptions): Promise<number | undefined> {
    return (await this.read<{ items: ScoresJSON }>({ item }, options)).items[0]?.score;
  }

  protected list(options: ScoreOptions = {}): Listing<[string, number]> {
    checkOptions("a listing of scores", options);
    return {
      path: this.path, options, query: { by: "score", from: options.min, to: options.max, order: options.reverse ? "desc" : undefined },
      parse: ({ items }: { items: ScoresJSON }) => items.map(({ item, score }) => [decodeName(item), score]),
    };
  }
}

function encodeValues(values: Record<string, string | number>): object {
  const encode = (value: string | number) => (typeof value === "string" ? encodeText(value) : checkFinite(value));
  return Object.fromEntries(Object.entries(values).map(([name, value]) => [encodeField(name), encode(value)]));
}

/** Rejects the numbers that JSON.stringify would silently turn into null. */
function checkFinite(value: number): number {
  if (!Number.isFinite(value)) throw badRequest(`${value} cannot be stored: use a finite number`);
  return value;
}
