// The interface between a replica and the providers of its documents. It is not part of the package's API.

import type { Version } from "./row.js";
import type { Timer } from "./tasks.js";
import type { LocalEntry } from "./values.js";

/** A Provider has changes outside the outbox, which the replica's flush, status and close must include. */
export interface Provider {
  /** Returns the beginning of the document's keys. */
  getPrefix(): string;
  hasUnsaved(): boolean;
  /** Reports whether the server may lack updates that are not in the outbox. */
  needsRepair(): boolean;
  /** Returns a number that grows with each completed repair. */
  countRepairs(): number;
  /** Reports whether the key's rejected update may be discarded. If not, the application receives the reason. */
  approveDiscard(key: string): boolean;
  save(): Promise<void>;
  repair(): Promise<void>;
  /** Disconnects the document without saving it. */
  detach(): void;
}

/** A ProviderHost is a replica as its providers see it. See retention.ts for retained and removed values. */
export interface ProviderHost {
  providers: Set<Provider>;
  timer: Timer;
  notifyStatus(): void;
  /** Like Replica.add, but the key is retained. */
  add(prefix: string, data: Uint8Array): Promise<LocalEntry>;
  retain(entries: LocalEntry[]): Promise<void>;
  /** These are like the replica's methods, but keep no copy, because other keys have the contents. */
  discard(key: string): Promise<void>;
  withdraw(keys: string[]): Promise<void>;
  listKeys(): string[];
  getRemoved(key: string): Version[];
  release(removed: Map<string, Version[]>): Promise<void>;
}

/** The property of a replica that holds its ProviderHost. */
export const providerHost = Symbol("providerHost");
