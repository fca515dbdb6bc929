import { type Duration, parseDuration } from "../encoding.js";
import type { Sibling, Value } from "../index.js";
import { checkOptions } from "../options.js";
import {
  addEdit, discardProblems, findNextEdit, findProblem, findRemainingTTL, type Resolver, retryEdits, viewRow, withdrawEdits,
} from "./outbox.js";
import { type Provider, providerHost, type ProviderHost } from "./provider.js";
import type { Remote } from "./remote.js";
import { findRemoved, releaseValues, retainDiscarded, retainValues } from "./retention.js";
import { type Edit, type Problem, type Row, type Version } from "./row.js";
import type { Connection, Message, Store } from "./store.js";
import { Synchronizer } from "./synchronizer.js";
import { Table } from "./table.js";
import type { Timer } from "./tasks.js";
import { createResolver, type LocalEntry, type Merge, toSibling, toVersion } from "./values.js";

export interface EditOptions {
  /** The entry that the user edited. The default is the entry that get, list or an edit last returned for the key. */
  replaces?: LocalEntry;
  /** The value expires this long after its upload. */
  ttl?: Duration;
}

export interface Status extends Connection {
  /** The number of keys whose edits wait to be uploaded, plus the Yjs documents with changes that have no key yet. */
  pending: number;
  /** True while an edit is only in memory, so that closing the page would lose it. */
  unsaved: boolean;
  /** The number of keys whose new values wait to be downloaded. */
  downloads: number;
  /** The rejected edits, dropped deletes and unreadable keys. */
  problems: (Problem & { key: string })[];
  /** True if this is the tab that synchronizes. */
  leader: boolean;
}

/** Replica.flush and Replica.signOut throw an EditError if edits were not applied. */
export class EditError extends Error {
  override readonly name = "EditError";
  readonly problems: Status["problems"];

  constructor(problems: Status["problems"]) {
    super(problems.map(({ key, message }) => `${key}: ${message}`).join("; "));
    this.problems = problems;
  }
}

interface Config {
  store: Store;
  remote: Remote;
  timer: Timer;
  merge?: Merge;
  onError(error: unknown): void;
}

// The property of an entry that holds the stored values behind it. It survives copies and the proxies of UI frameworks.
const sources = Symbol("sources");
type SourcedEntry = LocalEntry & { [sources]?: () => Version[] };

const maxSeenMissing = 10_000;

/** A Replica is a local copy of the keys below one prefix. Reads and edits never wait for the network. Create it with openReplica. */
export class Replica {
  readonly [providerHost]: ProviderHost;
  readonly #providers = new Set<Provider>();
  readonly #config: Config;
  readonly #table: Table;
  readonly #closing = new AbortController();
  readonly #listeners = new Set<(keys: string[]) => void>();
  // For each key, the values that the application last received, which its next edit replaces.
  readonly #seen = new Map<string, Version[]>();
  // The latest keys that the application has seen without a value.
  readonly #seenMissing = new Set<string>();
  // The edits whose transactions are still running, with their keys. Reads include them, so that rapid edits follow each other.
  readonly #unsaved = new Map<Edit, string>();
  // A random ID for each call of flush that waits for the change feed to catch up.
  readonly #catchUps = new Set<string>();
  #connection: Connection = { state: "connecting" };
  #synchronizer?: Synchronizer;
  #stopped?: Promise<void>;

  private constructor(config: Config) {
    this.#config = config;
    this.#table = new Table(config.store, (keys) => this.#notify(keys));
    this[providerHost] = this.#createProviderHost();
  }

  /** Loads the stored data and starts to synchronize. Applications call openReplica instead. */
  static async open(config: Config): Promise<Replica> {
    const replica = new Replica(config);
    config.store.tabs?.listen((message) => replica.#receive(message));
    try {
      await replica.#table.reload();
    } catch (error) {
      await config.store.close();
      throw error;
    }
    config.store.tabs?.post({ type: "opened" });
    config.store.attach?.(replica.#table.rows, () => void replica.#forget(false).catch(config.onError));
    replica.#stopped = config.store.runAsLeader(replica.#closing.signal, (term) => replica.#lead(term)).catch(config.onError);
    return replica;
  }

  get(key: string): LocalEntry {
    const row = this.#getRow(key);
    const view = viewRow(row, this.#createResolver(key), this.#config.remote.now());
    this.#markSeen(key, view.sources);
    const problem = findProblem(row) ?? row.unreadable;
    const entry: SourcedEntry = { key, siblings: view.shown.map(toSibling), pending: row.edits.length > 0, problem };
    entry[sources] = () => view.sources;
    return entry;
  }

  // Returns the key's row with the edits that are still being saved.
  #getRow(key: string): Row {
    let row = this.#table.get(key);
    for (const [edit, editedKey] of this.#unsaved) {
      if (editedKey === key) row = addEdit(row, edit);
    }
    return row;
  }

  /** Returns the entries that have a value and whose keys begin with prefix, sorted by key. */
  list(prefix = ""): LocalEntry[] {
    // The keys in #seen are included because the application now learns that they are gone.
    const keys = new Set([...this.#table.rows.keys(), ...this.#unsaved.values(), ...this.#seen.keys()]);
    const matching = [...keys].filter((key) => key.startsWith(prefix)).sort();
    return matching.map((key) => this.get(key)).filter((entry) => entry.siblings.length > 0);
  }

  /** Saves a value on this device. The result has only that value, and can be passed as `replaces` to the next edit. */
  async put(key: string, value: Value, options: EditOptions = {}): Promise<LocalEntry> {
    checkOptions("an edit of a replica", options);
    return this.#saveEdit(key, toVersion(value), options);
  }

  /** Saves a value under a new key, which is prefix followed by a random ID. Its upload needs no read. */
  async add(prefix: string, value: Value, options: Pick<EditOptions, "ttl"> = {}): Promise<LocalEntry> {
    checkOptions("an edit of a replica", options);
    const { ttl } = options;
    return this.#saveEdit(prefix + crypto.randomUUID(), toVersion(value), { ttl, unique: true });
  }

  /** Replaces the key's current local values with the result of change. Without `ttl`, it gets the TTL that they have left. */
  async update(key: string, change: (siblings: Sibling[]) => Value, options: Pick<EditOptions, "ttl"> = {}): Promise<LocalEntry> {
    checkOptions("an edit of a replica", options);
    const replaces: SourcedEntry = this.get(key);
    const ttl = options.ttl ?? findRemainingTTL(this.#getRow(key), replaces[sources]!(), this.#config.remote.now());
    return this.put(key, change(replaces.siblings), { replaces, ttl });
  }

  /** Deletes the values that the application has seen. If it has not read the key, this deletes the values that the device has. */
  async delete(key: string, options: Pick<EditOptions, "replaces"> = {}): Promise<void> {
    checkOptions("an edit of a replica", options);
    let { replaces } = options;
    if (!this.#seen.has(key) && !this.#seenMissing.has(key)) replaces ??= this.get(key);
    await this.#saveEdit(key, undefined, { replaces });
  }

  /** Calls listener with the keys that may have changed, or with none if only the status has. The result unsubscribes. */
  subscribe(listener: (keys: string[]) => void): () => void {
    this.#listeners.add(listener);
    return () => void this.#listeners.delete(listener);
  }

  status(): Status {
    const pending = new Set(this.#unsaved.values());
    const problems = [];
    let downloads = 0;
    for (const key of this.#table.unsettled) {
      const row = this.#table.get(key);
      const problem = findProblem(row) ?? row.unreadable;
      if (problem) problems.push({ key, ...problem });
      if (findNextEdit(row)) pending.add(key);
      if (row.download && !row.unreadable) downloads++;
    }
    const documents = [...this.#providers].filter((provider) => provider.hasUnsaved() || provider.needsRepair());
    const unsaved = this.#unsaved.size > 0 || documents.some((provider) => provider.hasUnsaved());
    const leader = this.#synchronizer !== undefined;
    return { ...this.#connection, pending: pending.size + documents.length, unsaved, downloads, problems, leader };
  }

  /** Waits until the server has all edits so far, including those of open Yjs documents, or one key's. It can throw an EditError. */
  async flush({ key, signal }: { key?: string; signal?: AbortSignal } = {}): Promise<void> {
    // Signing out in another tab has erased the edits, so an empty outbox does not mean that they were uploaded.
    if (this.#connection.error?.code === "signed_out") this.#closing.signal.throwIfAborted();
    const providers = key === undefined ? [...this.#providers] : [];
    const countRepairs = () => providers.reduce((sum, provider) => sum + provider.countRepairs(), 0);
    let keys: string[];
    let repairs: number;
    do {
      for (const provider of providers) await provider.save().then(provider.repair);
      repairs = countRepairs();
      keys = key === undefined ? [...new Set([...this.#table.unsettled, ...this.#unsaved.values()])] : [key];
      const unsaved = [...this.#unsaved.keys()];
      const isSettled = () => !unsaved.some((edit) => this.#unsaved.has(edit)) && !keys.some((name) => findNextEdit(this.#table.get(name)));
      const hasUploads = !isSettled();
      await this.#waitUntil(isSettled, signal);
      // Only the change feed shows whether the server still has the updates that the uploaded ones depend on.
      const canSkipFeed = () => (!hasUploads && this.#isOfflineAndConfirmed()) || this.#listEditProblems(keys).length > 0;
      const hasDocuments = key === undefined && [...this.#table.rows.values()].some((row) => row.retained);
      if (hasDocuments && !canSkipFeed()) await this.#awaitRemovals(canSkipFeed, signal);
      // A repair that ran in the background meanwhile may have added keys.
    } while (countRepairs() !== repairs || providers.some((provider) => provider.needsRepair()));
    const problems = this.#listEditProblems(keys);
    if (problems.length > 0) throw new EditError(problems);
  }

  /** Waits until the replica is connected, and has downloaded everything that existed when it connected. */
  waitUntilLive({ signal }: { signal?: AbortSignal } = {}): Promise<void> {
    return this.#waitUntil(() => this.#connection.state === "live" && this.status().downloads === 0, signal);
  }

  /** Retries failed requests and rejected edits immediately. */
  async retry(): Promise<void> {
    this.#closing.signal.throwIfAborted();
    await this.#table.update([...this.#table.unsettled], retryEdits);
    if (this.#synchronizer) this.#synchronizer.retryNow();
    else if (!this.#closing.signal.aborted) this.#config.store.tabs?.post({ type: "retry" });
  }

  /** Compares all keys with the server again. Call it after a rollback that the change feed cannot detect. Pending edits stay. */
  async resync(): Promise<void> {
    this.#closing.signal.throwIfAborted();
    await this.#table.updateFeed({ cursor: undefined, leader: undefined });
    if (this.#closing.signal.aborted) return;
    this.#synchronizer?.stop();
    this.#config.store.tabs?.post({ type: "resync" });
    this.#setConnection({ state: "connecting" });
  }

  /**
   * Clears a key's problem. A rejected edit is lost, and the key shows the server's values again. A Yjs update that later edits
   * depend on stays, and its provider's onError receives the remedy.
   */
  async discard(key: string): Promise<void> {
    this.#closing.signal.throwIfAborted();
    if (![...this.#providers].every((provider) => provider.approveDiscard(key))) return;
    await this.#table.update([key], (row) => retainDiscarded(row, discardProblems));
  }

  /** Undoes the pending edits of the given keys, except for those that may already have reached the server. */
  async withdraw(keys: string[]): Promise<void> {
    this.#closing.signal.throwIfAborted();
    await this.#table.update(keys, (row) => retainDiscarded(row, withdrawEdits));
  }

  /** Stops synchronizing and closes the store. Edits that have not been uploaded stay stored. */
  async close(): Promise<void> {
    const unsaved = [...this.#providers].filter((provider) => provider.hasUnsaved());
    try {
      if (unsaved.length > 0 && !this.#closing.signal.aborted) await Promise.all(unsaved.map((provider) => provider.save()));
    } finally {
      await this.#stop(false);
    }
  }

  /**
   * Closes the replica in all tabs, and erases it from the device. If edits have not been uploaded, it throws an EditError with
   * the code "pending" for each key, and the replica stays open. Call flush first, or set discardEdits to lose them.
   */
  async signOut(options: { discardEdits?: boolean } = {}): Promise<void> {
    this.#closing.signal.throwIfAborted();
    if (!this.#config.store.erase) throw new TypeError("the store cannot be erased: give it an erase method");
    if (options.discardEdits !== true) {
      await this.#table.reload(); // Another tab's message about its latest edit may still be on its way.
      this.#closing.signal.throwIfAborted();
      this.#refusePendingEdits();
    }
    await this.#forget(true);
  }

  // Rejected edits count too, because the device has their only copy.
  #refusePendingEdits(): void {
    const stored = [...this.#table.unsettled].filter((key) => this.#table.get(key).edits.length > 0);
    const documents = [...this.#providers].filter((provider) => provider.hasUnsaved() || provider.needsRepair());
    const keys = new Set([...stored, ...this.#unsaved.values(), ...documents.map((provider) => provider.getPrefix())]);
    if (keys.size === 0) return;
    const error = new EditError([...keys].map((key) => ({ key, code: "pending", message: "the server does not have this edit" })));
    error.message = `signing out would lose the edits of ${keys.size} keys: call flush first, or pass { discardEdits: true }`;
    throw error;
  }

  async #forget(eraseStore: boolean): Promise<void> {
    for (const provider of this.#providers) provider.detach();
    await this.#stop(eraseStore);
    this.#seen.clear();
    this.#seenMissing.clear();
    this.#table.clear();
    this.#setConnection({ state: "offline", error: { code: "signed_out", message: "the replica was erased: sign in and open a new one" } });
  }

  async #stop(eraseStore: boolean): Promise<void> {
    if (!this.#closing.signal.aborted) {
      this.#closing.abort(new Error("the replica is closed: open a new one"));
      this.#stopped = this.#stopped?.then(() => this.#table.close(eraseStore));
      this.#connection = { state: "offline" };
      this.#notify([]);
    }
    await this.#stopped;
  }

  #listEditProblems(keys: string[]): Status["problems"] {
    return keys.flatMap((key) => {
      const problem = findProblem(this.#table.get(key));
      return problem ? { key, ...problem } : [];
    });
  }

  // Reports whether the change feed is down, but had reported all uploaded Yjs updates before it failed.
  #isOfflineAndConfirmed(): boolean {
    if (this.#connection.state !== "offline") return false;
    return ![...this.#table.rows.values()].some((row) => row.retained && row.remote.length > 0 && (row.aheadOfFeed || row.download));
  }

  // Waits until the device knows which of its retained values the server had removed before this call.
  async #awaitRemovals(canSkip: () => boolean, signal?: AbortSignal): Promise<void> {
    const id = crypto.randomUUID();
    this.#catchUps.add(id);
    try {
      this.#requestCatchUps();
      await this.#waitUntil(() => (!this.#catchUps.has(id) && this.#knowsRemovals()) || canSkip(), signal);
    } finally {
      this.#catchUps.delete(id);
    }
  }

  #requestCatchUps(): void {
    const ids = [...this.#catchUps];
    if (ids.length === 0 || this.#closing.signal.aborted) return;
    if (this.#synchronizer) this.#synchronizer.catchUp(ids);
    else this.#config.store.tabs?.post({ type: "catchUp", ids });
  }

  #finishCatchUps(ids: string[]): void {
    for (const id of ids) this.#catchUps.delete(id);
    this.#notify([]);
  }

  // Reports whether the feed is live, and its events for retained keys have been applied.
  #knowsRemovals(): boolean {
    const rows = [...this.#table.unsettled].map((key) => this.#table.get(key));
    return this.#connection.state === "live" && !rows.some((row) => row.retained && row.download && !row.unreadable);
  }

  #createProviderHost(): ProviderHost {
    const { timer, remote } = this.#config;
    const table = this.#table;
    const update: Table["update"] = async (keys, change) => {
      if (keys.length > 0 && !this.#closing.signal.aborted) await table.update(keys, change);
    };
    return {
      providers: this.#providers,
      timer,
      notifyStatus: () => this.#notify([]),
      add: (prefix, data) => this.#saveEdit(prefix + crypto.randomUUID(), toVersion(data), { unique: true, retained: true }),
      retain(entries: SourcedEntry[]) {
        const values = new Map(entries.filter(({ key }) => !table.get(key).retained).map((entry) => [entry.key, entry[sources]!()]));
        return update([...values.keys()], (row, key) => retainValues(row, values.get(key)!));
      },
      discard: (key) => update([key], discardProblems),
      withdraw: (keys) => update(keys, withdrawEdits),
      listKeys: () => [...table.rows.keys(), ...this.#unsaved.values()],
      getRemoved: (key) => findRemoved(table.get(key), remote.now()),
      release: (removed) => update([...removed.keys()], (row, key) => releaseValues(row, removed.get(key)!, remote.now())),
    };
  }

  async #saveEdit(key: string, value: Version | undefined, options: EditOptions & { unique?: true; retained?: true }): Promise<LocalEntry> {
    const { replaces, unique, retained } = options;
    const ttl = options.ttl === undefined ? undefined : parseDuration(options.ttl);
    this.#closing.signal.throwIfAborted();
    if (typeof key !== "string") throw new TypeError(`invalid key ${key}: use a string`);
    if (ttl !== undefined && !(ttl >= 1000 && ttl < Infinity)) throw new RangeError(`invalid ttl ${ttl}: use at least 1000 milliseconds`);
    const base = replaces ? (replaces as SourcedEntry)[sources]?.() : (this.#seen.get(key) ?? []);
    if (!base || (replaces && replaces.key !== key)) throw new TypeError(`invalid option replaces: pass the replica's entry for "${key}"`);

    const id = crypto.randomUUID();
    const written = value ? [{ ...value, label: id }] : [];
    const edit: Edit = { id, value: written[0], base, sent: [], ttl, unique };
    this.#unsaved.set(edit, key);
    this.#markSeen(key, written);
    try {
      await this.#table.update([key], (row) => addEdit(retained ? { ...row, retained } : row, edit));
      this.#synchronizer?.notifyWork();
    } catch (error) {
      this.#markSeen(key, base);
      throw error;
    } finally {
      this.#unsaved.delete(edit);
      this.#notify([key]);
    }
    const entry: SourcedEntry = { key, siblings: written.map(toSibling), pending: true, [sources]: () => written };
    return entry;
  }

  #markSeen(key: string, values: Version[]): void {
    this.#seenMissing.delete(key);
    if (values.length > 0) {
      this.#seen.set(key, values);
      return;
    }
    this.#seen.delete(key);
    this.#seenMissing.add(key);
    if (this.#seenMissing.size > maxSeenMissing) this.#seenMissing.delete(this.#seenMissing.values().next().value!);
  }

  #createResolver(key: string): Resolver {
    return createResolver(key, this.#config.merge, this.#config.onError);
  }

  async #lead(signal = this.#closing.signal): Promise<void> {
    globalThis.addEventListener?.("online", () => this.#synchronizer?.retryNow(), { signal });
    while (!signal.aborted) await this.#synchronize(signal);
    if (!this.#closing.signal.aborted) this.#config.store.tabs?.post({ type: "opened" });
  }

  async #synchronize(signal: AbortSignal): Promise<void> {
    const { store, remote, timer } = this.#config;
    this.#synchronizer = new Synchronizer({
      table: this.#table,
      remote,
      timer,
      signal,
      createResolver: (key) => this.#createResolver(key),
      onConnection: (connection) => {
        store.tabs?.post({ type: "connection", connection, canCatchUp: true });
        this.#setConnection(connection);
      },
      onCaughtUp: (ids) => {
        store.tabs?.post({ type: "caughtUp", ids });
        this.#finishCatchUps(ids);
      },
    });
    this.#requestCatchUps();
    await this.#synchronizer.run();
    this.#synchronizer = undefined;
  }

  #receive(message: Message): void {
    if (this.#closing.signal.aborted) return;
    switch (message.type) {
      case "changed":
        this.#table.reload(message.keys).then(() => this.#synchronizer?.notifyWork(), this.#config.onError);
        break;
      case "connection":
        // The state must not say "live" before the changes from earlier messages have been loaded.
        this.#table.reload([]).then(() => {
          if (this.#synchronizer || this.#closing.signal.aborted) return;
          this.#setConnection(message.connection);
          // The sender may be a new leader, which has not received the requests.
          if (message.connection.state === "connecting") this.#requestCatchUps();
        }, this.#config.onError);
        break;
      case "catchUp":
        this.#synchronizer?.catchUp(message.ids);
        break;
      case "caughtUp":
        this.#table.reload([]).then(() => this.#finishCatchUps(message.ids), this.#config.onError);
        break;
      case "opened":
        this.#synchronizer?.publishState();
        break;
      case "resync":
        this.#synchronizer?.stop();
        break;
      case "retry":
        this.#synchronizer?.retryNow();
    }
  }

  #setConnection(connection: Connection): void {
    if (JSON.stringify(connection) === JSON.stringify(this.#connection)) return;
    this.#connection = connection;
    this.#notify([]);
  }

  #notify(keys: string[]): void {
    for (const listener of [...this.#listeners]) {
      try {
        listener(keys);
      } catch (error) {
        this.#config.onError(error);
      }
    }
  }

  async #waitUntil(isDone: () => boolean, signal?: AbortSignal): Promise<void> {
    let resume = () => {};
    const listener = () => resume();
    const unsubscribe = this.subscribe(listener);
    signal?.addEventListener("abort", listener);
    try {
      while (!isDone()) {
        signal?.throwIfAborted();
        this.#closing.signal.throwIfAborted();
        await new Promise<void>((resolve) => (resume = resolve));
      }
    } finally {
      unsubscribe();
      signal?.removeEventListener("abort", listener);
    }
  }
}
