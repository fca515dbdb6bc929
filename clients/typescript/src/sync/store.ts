import type { FeedState, Problem, Row } from "./row.js";

/** A Snapshot holds some rows and the position in the change feed. */
export interface Snapshot {
  rows: Map<string, Row>;
  feed?: FeedState;
}

/** Connection is the state of the tab that synchronizes. */
export interface Connection {
  /** "live" once the change feed has caught up, and "offline" after it has failed. */
  state: "connecting" | "live" | "offline";
  /** The latest failure of a request or of local storage. It is cleared when a retry succeeds. */
  error?: Problem;
}

/** A Message goes from one tab to all others that use the same store. */
export type Message =
  | { type: "changed"; keys: string[] }
  // Without canCatchUp, a tab of release 0.8 would not wait for "caughtUp".
  | { type: "connection"; connection: Connection; canCatchUp: true }
  | { type: "catchUp"; ids: string[] }
  | { type: "caughtUp"; ids: string[] }
  | { type: "opened" }
  | { type: "resync" }
  | { type: "retry" };

/** A Store is one tab's or process's access to the device's data. */
export interface Store {
  /** Reads the given keys, or all keys. It sees every update whose callback has already run in any tab. */
  load(keys?: string[]): Promise<Snapshot>;
  /** Reads the keys and writes what change returns, in one durable transaction. Writing an empty row removes it. */
  update(keys: string[], change: (stored: Snapshot) => Snapshot): Promise<void>;
  /** Runs task whenever this tab becomes the leader, until signal aborts. A term aborts with signal, or if another tab takes over. */
  runAsLeader(signal: AbortSignal, task: (term?: AbortSignal) => Promise<void>): Promise<void>;
  /** Registers the tab's rows, which refill the store if the browser drops it, and a callback for when another tab erases it. */
  attach?(rows: ReadonlyMap<string, Row>, onErased: () => void): void;
  /** Removes all data. Only close may follow. */
  erase?(): Promise<void>;
  /** The channel to the other tabs, if the store can be shared. */
  tabs?: { post(message: Message): void; listen(listener: (message: Message) => void): void };
  close(): Promise<void>;
}

/** A StoreOpener opens the store for a scope, which is "BUCKET/PREFIX". */
export type StoreOpener = (scope: string) => Promise<Store>;
