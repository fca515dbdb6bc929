import * as Y from "yjs";
import { type Provider, providerHost, type ProviderHost } from "./provider.js";
import { EditError, type Replica } from "./replica.js";
import { compareBytes, type Version } from "./row.js";
import { Mutex } from "./tasks.js";
import { dependsOn, describeUpdates, extractUpdates, findMissing, maxUpdateBytes, packUpdates } from "./updates.js";
import type { LocalEntry } from "./values.js";

// The deletes of a compaction can arrive before its new key. A repair waits this long, so that it seldom uploads a needless copy.
const repairDelay = 1000;
// An update of this size is not split further if it is rejected as too large.
const minSplitBytes = 128;

function listUpdates(entries: Iterable<LocalEntry>): Uint8Array[] {
  return [...entries].flatMap((entry) => entry.siblings.map(({ data }) => data));
}

function countBytes(updates: Uint8Array[]): number {
  return updates.reduce((sum, { length }) => sum + length, 0);
}

function isSmall(entry: LocalEntry): boolean {
  return countBytes(listUpdates([entry])) < maxUpdateBytes / 4;
}

// Yjs sets aside updates whose predecessors are missing, and retries them only when one of those is applied. If two merged updates
// each have a predecessor of the other, both would wait forever.
function applyWaitingUpdates(doc: Y.Doc): void {
  const waiting = doc.store.pendingStructs;
  if (!waiting) return;
  doc.store.pendingStructs = null;
  Y.applyUpdateV2(doc, waiting.update);
}

/** Returns the names of the documents whose updates the server may have lost. Opening such a document uploads what is missing. */
export function listDocumentsToRepair(replica: Replica): string[] {
  const host = replica[providerHost];
  const keys = host.listKeys().filter((key) => host.getRemoved(key).length > 0);
  return [...new Set(keys.map((key) => key.slice(0, key.lastIndexOf("/"))))];
}

export interface ProviderOptions {
  /** The number of keys at which the provider merges them. The default is 200. */
  compactAt?: number;
  /** Receives storage errors, invalid updates and failed compactions. The default is console.error. */
  onError?: (error: unknown) => void;
}

/**
 * A StarlingProvider stores and synchronizes a Yjs document. Each batch of updates gets a new key, NAME/RANDOM-ID. Updates
 * commute and are idempotent, so these keys never conflict. The constructor loads the updates that the device already has.
 *
 * An update is useless without the earlier ones. If a key disappears and no other key has its contents, a repair saves them again.
 */
export class StarlingProvider {
  readonly doc: Y.Doc;
  readonly #replica: Replica;
  readonly #host: ProviderHost;
  readonly #prefix: string;
  readonly #onError: (error: unknown) => void;
  readonly #unsubscribe: () => void;
  readonly #closing = new AbortController();
  // The existing keys whose updates the document contains.
  readonly #applied = new Map<string, LocalEntry>();
  readonly #unsaved: Uint8Array[] = [];
  // The keys that this provider has added, and that were still pending at its latest save.
  #backlog: LocalEntry[] = [];
  // The updates that the server has removed or the application has discarded, and that no repair has checked yet.
  readonly #removed = new Map<string, Version[]>();
  // The updates whose keys this device has deleted or discarded. The document's next edit saves them again.
  readonly #dropped = new Map<string, LocalEntry>();
  readonly #repairs = new Mutex();
  // How many events have called for a repair, and how many of them a repair has covered.
  #repairsRequested = 0;
  #repairsDone = 0;
  #cancelRepair?: () => void;
  #saving?: Promise<void>;
  #compacting?: Promise<void>;
  #compactAt: number;

  constructor(replica: Replica, name: string, doc: Y.Doc, { compactAt = 200, onError = console.error }: ProviderOptions = {}) {
    if (!(compactAt >= 2)) throw new RangeError(`invalid compactAt ${compactAt}: use at least 2`);
    if (!(doc instanceof Y.Doc)) {
      throw new TypeError("the document comes from another copy of Yjs: load yjs with import instead of require, and install it only once");
    }
    this.doc = doc;
    this.#host = replica[providerHost];
    this.#replica = replica;
    this.#prefix = `${name}/`;
    this.#onError = onError;
    this.#compactAt = compactAt;

    const initial = doc.store.clients.size > 0 ? Y.encodeStateAsUpdate(doc) : undefined;
    doc.on("update", this.#onUpdate);
    doc.on("destroy", this.#onDestroy);
    this.#host.providers.add(this.#hooks);
    this.#applyKeys(this.#host.listKeys());
    this.#unsubscribe = replica.subscribe((keys) => this.#applyKeys(keys));
    if (initial) {
      // Save only the part of the document's earlier contents that the replica lacks.
      const stored = this.#buildDocument(listUpdates(this.#applied.values()));
      stored.on("update", this.#onUpdate);
      Y.applyUpdate(stored, initial);
    }
  }

  /** Waits until all changes of the document are stored on this device. Replica.flush and Replica.close do this too. */
  async save(): Promise<void> {
    while (this.#unsaved.length > 0) {
      await (this.#saving ??= this.#saveBatch().finally(() => (this.#saving = undefined)));
    }
  }

  /** Disconnects the document and saves its remaining changes. The replica stays open. */
  async destroy(): Promise<void> {
    this.#disconnect();
    await Promise.all([this.save(), this.#saving, this.#compacting, this.#repairs.run(async () => {})]);
    this.#host.providers.delete(this.#hooks);
  }

  #disconnect(): void {
    this.#closing.abort();
    this.#cancelRepair?.();
    this.#unsubscribe();
    this.doc.off("update", this.#onUpdate);
    this.doc.off("destroy", this.#onDestroy);
  }

  readonly #hooks: Provider = {
    getPrefix: () => this.#prefix,
    hasUnsaved: () => this.#unsaved.length > 0,
    needsRepair: () => this.#repairsDone < this.#repairsRequested && !this.#closing.signal.aborted,
    countRepairs: () => this.#repairsDone,
    approveDiscard: (key) => this.#approveDiscard(key),
    save: () => this.save(),
    repair: () => this.#repairs.run(() => this.#repair()),
    detach: () => {
      this.#disconnect();
      this.#unsaved.length = 0;
      this.#host.providers.delete(this.#hooks);
    },
  };

  readonly #onDestroy = () => void this.destroy().catch(this.#onError);

  readonly #onUpdate = (update: Uint8Array, origin: unknown) => {
    if (origin === this) return;
    this.#unsaved.push(update);
    if (!this.#saving) this.save().catch(this.#onError);
  };

  // If this fails, the updates stay queued for the next batch, because later updates are useless without them.
  async #saveBatch(): Promise<void> {
    if (this.#dropped.size > 0) {
      this.#unsaved.push(...this.#extractMissing(listUpdates(this.#dropped.values())));
      this.#dropped.clear();
    }
    const count = this.#unsaved.length;
    const [, added] = await Promise.all([this.#host.retain([...this.#applied.values()]), this.#addUpdates(packUpdates(this.#unsaved))]);
    this.#backlog.push(...added.filter(isSmall));
    this.#unsaved.splice(0, count);
    // The edit may have deleted an element that is too large for the server.
    if ([...this.#applied.values()].some((entry) => entry.problem?.code === "too_large")) this.#repairsRequested++;
    this.#host.notifyStatus();
    await this.#mergeBacklog();
    // Only editors compact, because a reader's token may not permit writes.
    if (this.#compacting || this.#closing.signal.aborted) return;
    this.#compacting = this.#compactKeys()
      .catch((error) => void (this.#closing.signal.aborted || this.#onError(error)))
      .finally(() => (this.#compacting = undefined));
  }

  #addUpdates(updates: Uint8Array[]): Promise<LocalEntry[]> {
    return Promise.all(updates.map((update) => this.#host.add(this.#prefix, update)));
  }

  // Without this, a device would upload a key for each keystroke that was typed offline.
  async #mergeBacklog(): Promise<void> {
    this.#backlog = this.#backlog.filter(({ key }) => this.#applied.get(key)?.pending);
    if (this.#backlog.length < this.#compactAt) return;
    const entries = this.#backlog.splice(0);
    await this.#addUpdates(packUpdates(listUpdates(entries)));
    await this.#host.withdraw(entries.map(({ key }) => key));
  }

  #applyKeys(keys: string[]): void {
    // A key with a further slash belongs to another document.
    const own = keys.filter((key) => key.startsWith(this.#prefix) && !key.includes("/", this.#prefix.length));
    if (own.length > 0) {
      const applyAll = () => {
        for (const key of own) this.#applyEntry(this.#replica.get(key));
        applyWaitingUpdates(this.doc);
      };
      Y.transact(this.doc, applyAll, this, false);
      this.#host.retain(own.flatMap((key) => this.#applied.get(key) ?? [])).catch(this.#onError);
    }
    this.#scheduleRepair();
  }

  #applyEntry(entry: LocalEntry): void {
    const { key, siblings, problem } = entry;
    const previous = this.#applied.get(key);
    const apply = ({ data }: { data: Uint8Array }) =>
      previous?.siblings.some((known) => compareBytes(known.data, data) === 0) || this.#applyUpdate(key, data);
    if (siblings.length > 0 && siblings.map(apply).every(Boolean)) this.#applied.set(key, entry);
    else this.#applied.delete(key);

    const removed = this.#host.getRemoved(key).filter((value) => value.discarded || apply(value));
    if (removed.length > 0) this.#removed.set(key, removed);
    else this.#removed.delete(key);
    if (previous && siblings.length === 0 && removed.every((value) => value.discarded)) this.#dropped.set(key, previous);
    if (removed.length > 0 || (problem && !previous?.problem)) this.#repairsRequested++;
  }

  // Reports whether the data is a valid update.
  #applyUpdate(key: string, data: Uint8Array): boolean {
    try {
      Y.decodeUpdate(data); // Y.applyUpdate would apply the first part of a damaged update.
      Y.applyUpdate(this.doc, data, this);
      return true;
    } catch (cause) {
      this.#onError(new Error(`${key} is not a Yjs update: store other data outside ${this.#prefix}`, { cause }));
      return false;
    }
  }

  #buildDocument(updates: Uint8Array[]): Y.Doc {
    const doc = new Y.Doc({ gc: this.doc.gc });
    doc.transact(() => updates.forEach((update) => Y.applyUpdate(doc, update)));
    applyWaitingUpdates(doc);
    return doc;
  }

  // Unlike Y.mergeUpdates, this leaves out the data of deleted elements.
  #encodeState(updates: Uint8Array[]): Uint8Array {
    return Y.encodeStateAsUpdate(this.#buildDocument(updates));
  }

  // Returns the parts of the updates that none of the document's keys has.
  #extractMissing(updates: Uint8Array[]): Uint8Array[] {
    const stored = listUpdates(this.#applied.values());
    const missing = findMissing(updates, describeUpdates(stored));
    return missing ? extractUpdates(this.#encodeState([...stored, ...updates]), missing) : [];
  }

  // Reports whether the stored or unsaved updates would be unreadable without the given ones.
  #isNeeded(updates: Uint8Array[], stored: Uint8Array[]): boolean {
    if (updates.length === 0) return false;
    const others = [...stored, ...this.#unsaved];
    const missing = findMissing(updates, describeUpdates(others));
    return missing !== undefined && dependsOn(others, missing);
  }

  #approveDiscard(key: string): boolean {
    const entry = this.#applied.get(key);
    if (!entry?.pending || !entry.problem) return true;
    // Other rejected updates do not count, so that the application can discard all of them in any order.
    const accepted = [...this.#applied.values()].filter(({ pending, problem }) => !pending || !problem);
    if (!this.#isNeeded(listUpdates([entry]), listUpdates(accepted))) return true;
    const remedy = entry.problem.code === "too_large" ? "delete the large element from the document" : "fix its problem and call retry";
    this.#onError(new Error(`${key} was not discarded, because later edits depend on it: ${remedy}`));
    return false;
  }

  #isRepairDue(): boolean {
    if (!this.#hooks.needsRepair()) return false;
    const { state, downloads } = this.#replica.status();
    return state === "live" && downloads === 0;
  }

  #scheduleRepair(): void {
    if (this.#cancelRepair || !this.#isRepairDue()) return;
    this.#cancelRepair = this.#host.timer(async () => {
      if (this.#isRepairDue()) await this.#hooks.repair().catch(this.#onError);
      this.#cancelRepair = undefined;
      this.#scheduleRepair();
    }, repairDelay);
  }

  // A removed update is released only after retained keys have its contents, so an interrupted repair loses nothing.
  async #repair(): Promise<void> {
    if (!this.#hooks.needsRepair()) return;
    const requested = this.#repairsRequested;
    const removed = new Map(this.#removed);
    const values = [...removed.values()].flat();
    const lost = values.filter((value) => !value.discarded).map(({ data }) => data);
    const discarded = values.filter((value) => value.discarded).map(({ data }) => data);
    if (this.#isNeeded(discarded, [...listUpdates(this.#applied.values()), ...lost])) lost.push(...discarded);
    const missing = this.#extractMissing(lost);
    await this.#host.retain([...this.#applied.values()]);
    await this.#addUpdates(missing);
    await this.#host.release(removed);
    await this.#replaceRejected();
    this.#repairsDone = requested;
    this.#host.notifyStatus();
  }

  // Discards the rejected updates whose contents the server has, and replaces those that are too large with smaller ones.
  async #replaceRejected(): Promise<void> {
    const entries = [...this.#applied.values()];
    const rejected = entries.filter((entry) => entry.pending && entry.problem);
    if (rejected.length === 0) return;
    await this.#host.retain(entries);
    const uploaded = describeUpdates(listUpdates(entries.filter((entry) => !entry.pending)));
    let state: Uint8Array | undefined;
    for (const entry of rejected) {
      const updates = listUpdates([entry]);
      const missing = findMissing(updates, uploaded);
      if (missing) {
        const size = countBytes(updates);
        if (entry.problem?.code !== "too_large" || size <= minSplitBytes) continue;
        state ??= this.#encodeState(listUpdates(entries));
        const parts = extractUpdates(state, missing, Math.min(size / 2, maxUpdateBytes));
        if (parts.some(({ length }) => length >= size)) continue;
        await this.#addUpdates(parts);
      }
      await this.#host.discard(entry.key);
    }
  }

  // Replaces uploaded keys with fewer. A key is deleted only after the server has newer keys with its contents, so concurrent or
  // interrupted compactions lose nothing.
  async #compactKeys(): Promise<void> {
    const replica = this.#replica;
    if (this.#applied.size < this.#compactAt || replica.status().state !== "live") return;
    let entries = [...this.#applied.values()].filter((entry) => !entry.pending && !entry.problem);
    const small = entries.filter(isSmall);
    if (small.length < this.#compactAt) return;
    let state = this.#encodeState(listUpdates(entries));
    // Large updates are uploaded again only if that halves the stored size.
    if (small.length < entries.length && state.length > countBytes(listUpdates(entries)) / 2) {
      entries = small;
      state = this.#encodeState(listUpdates(small));
    }
    const added = await this.#addUpdates(packUpdates([state]));
    try {
      for (const { key } of added) await replica.flush({ key, signal: this.#closing.signal });
    } catch (error) {
      if (error instanceof EditError) {
        this.#compactAt = entries.length * 2;
        await this.#hooks.repair();
      }
      throw error;
    }
    // A repair may have discarded a new key after a rejection.
    if (added.some(({ key }) => replica.get(key).siblings.length === 0)) return;
    // The deletes run one at a time, so that new updates need not wait for all of them.
    for (const entry of entries) {
      await replica.delete(entry.key, { replaces: entry });
      this.#dropped.delete(entry.key);
    }
  }
}
