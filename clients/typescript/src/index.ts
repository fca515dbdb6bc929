export type { AtomicRequest, BatchOptions, BatchRequest, BatchResult } from "./batch.js";
export type { Bucket } from "./bucket.js";
export { Client, type Session, type TokenScope } from "./client.js";
export type { Changed, Counter, Hash, ItemSet, ScoreOptions, SortedSet } from "./datatypes.js";
export type { Duration } from "./encoding.js";
export { type Outcome, StarlingError } from "./errors.js";
export type { ChangeEvent, FeedEvent, FeedPage, Omitted, WatchEvent, WatchOptions } from "./feed.js";
export type { IndexDefinition, IndexedValue, IndexInfo, QueryOptions } from "./indexes.js";
export type {
  ChangeOptions, ClientOptions, DeleteOptions, GetOptions, ListOptions, PageOptions, PatchOptions, PrefixOptions, PutOptions, Quorum,
  RequestOptions, UpdateOptions, WriteOptions,
} from "./options.js";
export type { Page } from "./paging.js";
export type { BucketInfo, NewProperties, Properties } from "./properties.js";
export { type Deleted, type Entry, json, type MergePatch, type Patched, Sibling, type Value, type Written } from "./values.js";
