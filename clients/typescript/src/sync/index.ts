// Offline sync: a local replica of the keys below one prefix. DESIGN.md in this folder lists the rules that it follows.

import { Client, type ClientOptions } from "../index.js";
import { checkOptions } from "../options.js";
import { indexedDBStore } from "./indexeddb.js";
import { createRemote } from "./remote.js";
import { Replica } from "./replica.js";
import type { StoreOpener } from "./store.js";
import { startTimer } from "./tasks.js";
import type { Merge } from "./values.js";

export { indexedDBStore };
export { memoryStore } from "./memory.js";
export { EditError, type EditOptions, type Replica, type Status } from "./replica.js";
export type { Problem } from "./row.js";
export type { Conflict, LocalEntry, Merge } from "./values.js";

export interface ReplicaOptions extends Pick<ClientOptions, "token" | "allowTokenOverHttp" | "fetch" | "now" | "steering"> {
  /** The URLs of the nodes, or of a reverse proxy. */
  url: string | string[];
  /** The bucket, which must keep siblings, as buckets do by default. */
  bucket: string;
  /** The replica holds the keys with this prefix. Its methods take and return keys without the prefix. */
  prefix?: string;
  merge?: Merge;
  /** The default is indexedDBStore(). Under Node, use fileStore(path) or memoryStore(). */
  store?: StoreOpener;
  /** Receives the errors that have no caller, such as exceptions from merge and from subscribers. The default is console.error. */
  onError?: (error: unknown) => void;
}

/** Opens the local replica, without waiting for the network, and synchronizes it in the background until it is closed. */
export async function openReplica(options: ReplicaOptions): Promise<Replica> {
  checkOptions("a replica", options);
  const { url, bucket, prefix = "", token, fetch, now, steering, merge, store = indexedDBStore(), onError = console.error } = options;
  if (globalThis.isSecureContext === false) throw new Error("offline sync needs a secure page: serve it over HTTPS or from localhost");
  if (!bucket) throw new TypeError("missing bucket: set the option bucket");
  // The client makes few attempts, because events wait for each request. The synchronizer retries without a limit.
  const client = new Client(url, { token, allowTokenOverHttp: options.allowTokenOverHttp, fetch, now, steering, attempts: 2 });
  const remote = createRemote(client, bucket, prefix);
  return Replica.open({ store: await store(`${bucket}/${prefix}`), remote, timer: startTimer, merge, onError });
}
