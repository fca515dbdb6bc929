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
  | { type: "connection"; connection: Connection }
  | { type: "opened" }
  | { type: "retry" };

/** A Store is one tab's or process's access to the device's data. */
export interface Store {
  /** Reads the given keys, or all keys. It sees every update whose callback has already run in any tab. */
  load(keys?: string[]): Promise<Snapshot>;
  /** Reads the keys and writes what change returns, in one durable transaction. Writing an empty row removes it. */
  update(keys: string[], change: (stored: Snapshot) => Snapshot): Promise<void>;
  /** Runs task once no other tab runs one. It returns without running task if signal aborts first. */
  runAsLeader(signal: AbortSignal, task: () => Promise<void>): Promise<void>;
  /** The channel to the other tabs, if the store can be shared. */
  tabs?: { post(message: Message): void; listen(listener: (message: Message) => void): void };
  close(): Promise<void>;
}

/** A StoreOpener opens the store for a scope, which is "BUCKET/PREFIX". */
export type StoreOpener = (scope: string) => Promise<Store>;
