import * as Y from "yjs";
import { EditError, type LocalEntry, type Replica } from "./replica.js";

export interface ProviderOptions {
  /** The number of keys at which the provider merges them into one. The default is 200. */
  compactAt?: number;
  /** Receives storage errors, invalid updates and failed compactions. The default is console.error. */
  onError?: (error: unknown) => void;
}

/**
 * A StarlingProvider stores and synchronizes a Yjs document. Each batch of updates gets a new key, NAME/RANDOM-ID. Updates
 * commute and are idempotent, so these keys never conflict. The constructor loads the updates that the device already has.
 */
export class StarlingProvider {
  readonly doc: Y.Doc;
  readonly #replica: Replica;
  readonly #prefix: string;
  readonly #onError: (error: unknown) => void;
  readonly #unsubscribe: () => void;
  readonly #closing = new AbortController();
  // The existing keys whose updates the document contains.
  readonly #applied = new Map<string, LocalEntry>();
  readonly #unsaved: Uint8Array[] = [];
  // The keys that this provider has added, and that were still pending at its latest save.
  #backlog: LocalEntry[] = [];
  #saving?: Promise<void>;
  #compacting?: Promise<void>;
  #compactAt: number;

  constructor(replica: Replica, name: string, doc: Y.Doc, { compactAt = 200, onError = console.error }: ProviderOptions = {}) {
    if (!(compactAt >= 2)) throw new RangeError(`invalid compactAt ${compactAt}: use at least 2`);
    this.doc = doc;
    this.#replica = replica;
    this.#prefix = `${name}/`;
    this.#onError = onError;
    this.#compactAt = compactAt;

    const initial = doc.store.clients.size > 0 ? Y.encodeStateAsUpdate(doc) : undefined;
    doc.on("update", this.#onUpdate);
    doc.on("destroy", this.#onDestroy);
    this.#applyKeys(replica.list(this.#prefix).map((entry) => entry.key));
    this.#unsubscribe = replica.subscribe((keys) => this.#applyKeys(keys));
    if (initial) {
      // Save only the part of the document's earlier contents that the replica lacks.
      const stored = this.#buildDocument([...this.#applied.values()]);
      stored.on("update", this.#onUpdate);
      Y.applyUpdate(stored, initial);
    }
  }

  /** Waits until all changes of the document are stored on this device. Replica.flush then waits for the server. */
  async save(): Promise<void> {
    while (this.#unsaved.length > 0) {
      await (this.#saving ??= this.#saveBatch().finally(() => (this.#saving = undefined)));
    }
  }

  /** Disconnects the document and saves its remaining changes. The replica stays open. */
  async destroy(): Promise<void> {
    this.#closing.abort();
    this.#unsubscribe();
    this.doc.off("update", this.#onUpdate);
    this.doc.off("destroy", this.#onDestroy);
    await Promise.all([this.save(), this.#saving, this.#compacting]);
  }

  readonly #onDestroy = () => void this.destroy().catch(this.#onError);

  readonly #onUpdate = (update: Uint8Array, origin: unknown) => {
    if (origin === this) return;
    this.#unsaved.push(update);
    if (!this.#saving) this.save().catch(this.#onError);
  };

  // If this fails, the updates stay queued for the next batch, because later updates are useless without them.
  async #saveBatch(): Promise<void> {
    const count = this.#unsaved.length;
    this.#backlog.push(await this.#replica.add(this.#prefix, Y.mergeUpdates(this.#unsaved)));
    this.#unsaved.splice(0, count);
    await this.#mergeBacklog();
    // Only editors compact, because a reader's token may not permit writes.
    if (this.#compacting || this.#closing.signal.aborted) return;
    this.#compacting = this.#compactKeys()
      .catch((error) => void (this.#closing.signal.aborted || this.#onError(error)))
      .finally(() => (this.#compacting = undefined));
  }

  // Without this, a device would upload a key for each keystroke that was typed offline.
  async #mergeBacklog(): Promise<void> {
    this.#backlog = this.#backlog.filter(({ key }) => this.#applied.get(key)?.pending);
    if (this.#backlog.length < this.#compactAt) return;
    const entries = this.#backlog.splice(0);
    await this.#replica.add(this.#prefix, Y.mergeUpdates(entries.map(({ siblings }) => siblings[0].data)));
    await this.#replica.withdraw(entries.map(({ key }) => key));
  }

  #applyKeys(keys: string[]): void {
    // A key with a further slash belongs to another document.
    const own = keys.filter((key) => key.startsWith(this.#prefix) && !key.includes("/", this.#prefix.length));
    if (own.length > 0) Y.transact(this.doc, () => own.forEach((key) => this.#applyEntry(this.#replica.get(key))), this, false);
  }

  #applyEntry(entry: LocalEntry): void {
    const wasApplied = this.#applied.delete(entry.key);
    try {
      for (const { data } of wasApplied ? [] : entry.siblings) Y.applyUpdate(this.doc, data, this);
      if (entry.siblings.length > 0) this.#applied.set(entry.key, entry);
    } catch (cause) {
      this.#onError(new Error(`${entry.key} is not a Yjs update: store other data outside ${this.#prefix}`, { cause }));
    }
  }

  #buildDocument(entries: LocalEntry[]): Y.Doc {
    const doc = new Y.Doc({ gc: this.doc.gc });
    doc.transact(() => entries.flatMap((entry) => entry.siblings).forEach(({ data }) => Y.applyUpdate(doc, data)));
    return doc;
  }

  // Replaces the uploaded keys with one. A key is deleted only after the server has a newer key with its contents, so
  // concurrent or interrupted compactions lose nothing.
  async #compactKeys(): Promise<void> {
    const replica = this.#replica;
    if (this.#applied.size < this.#compactAt || replica.status().state !== "live") return;
    const entries = [...this.#applied.values()].filter((entry) => !entry.pending && !entry.problem);
    if (entries.length < this.#compactAt) return;
    const { key } = await replica.add(this.#prefix, Y.encodeStateAsUpdate(this.#buildDocument(entries)));
    try {
      await replica.flush({ key, signal: this.#closing.signal });
    } catch (error) {
      if (error instanceof EditError) {
        this.#compactAt = entries.length * 2;
        await replica.discard(key);
      }
      throw error;
    }
    // Another tab may have discarded the new key after a rejection.
    if (replica.get(key).siblings.length === 0) return;
    // The deletes run one at a time, so that new updates need not wait for all of them.
    for (const entry of entries) await replica.delete(entry.key, { replaces: entry });
  }
}
