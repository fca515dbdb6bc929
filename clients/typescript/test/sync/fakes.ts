// A server and a browser profile in memory.

import { setImmediate } from "node:timers/promises";
import { applyChanges, selectRows } from "../../src/sync/memory.js";
import type { FeedPage, ReadResult, Remote, Write, WriteResult } from "../../src/sync/remote.js";
import type { Version } from "../../src/sync/row.js";
import type { Message, Snapshot, Store } from "../../src/sync/store.js";
import { Mutex } from "../../src/sync/tasks.js";

export const unreachable = { code: "unreachable", message: "the network is down" };

/** A FakeServer numbers its writes. A context or cursor is such a number, and covers all earlier writes. */
export class FakeServer implements Remote {
  time = 0;
  writeCount = 0;
  #restoredAt = 0;
  readonly #keys = new Map<string, { changed: number; siblings: { number: number; value: Version }[] }>();
  readonly #watchers: (() => void)[] = [];

  /** Events omit values that are larger than maxEventBytes. */
  constructor(readonly maxEventBytes = 4096) {}

  now = () => this.time;

  get(key: string): ReadResult {
    const record = this.#keys.get(key);
    return { values: record?.siblings.map((sibling) => sibling.value) ?? [], context: record && String(record.changed) };
  }

  apply({ key, value, context, ttl }: Write): WriteResult {
    const number = ++this.writeCount;
    const kept = this.#keys.get(key)?.siblings.filter((sibling) => sibling.number > Number(context ?? 0)) ?? [];
    const written = value ? [{ number, value: { ...value, expires: ttl && this.time + ttl } }] : [];
    this.#keys.set(key, { changed: number, siblings: [...kept, ...written] });
    this.#wakeWatchers();
    return { context: kept.length > 0 ? "0" : String(number) };
  }

  /** Takes a backup. A rewind to it makes ordinary writes, while a restore replaces the cluster and invalidates its cursors. */
  async backUp() {
    const saved = new Map(this.#keys);
    return {
      rewind: async () => {
        for (const key of new Set([...this.#keys.keys(), ...saved.keys()])) {
          if (this.#keys.get(key) === saved.get(key)) continue;
          this.apply({ key, context: this.get(key).context });
          for (const { value } of saved.get(key)?.siblings ?? []) this.apply({ key, value });
        }
      },
      restore: async () => {
        this.#keys.clear();
        saved.forEach((record, key) => this.#keys.set(key, record));
        this.#restoredAt = ++this.writeCount;
        this.#wakeWatchers();
      },
    };
  }

  async read(keys: string[]) {
    return new Map(keys.map((key) => [key, this.get(key)]));
  }

  async *write(writes: Write[]) {
    yield new Map(writes.map((write) => [write.key, this.apply(write)]));
  }

  async *watch(cursor: string | undefined, signal: AbortSignal): AsyncGenerator<FeedPage> {
    // The second number is the time at which the watcher started. Earlier deletes are not reported.
    const [from = 0, start = this.writeCount] = cursor?.split(":").map(Number) ?? [];
    if (Number.isNaN(from)) throw { code: "bad_context", message: "invalid cursor" };
    signal.addEventListener("abort", this.#wakeWatchers);
    for (let position = from, synced = false; !signal.aborted; ) {
      if (start < this.#restoredAt) throw { code: "bad_context", message: "the cursor is from another cluster" };
      const [next] = [...this.#keys].filter(([, record]) => record.changed > position).sort((a, b) => a[1].changed - b[1].changed);
      const changes: FeedPage["changes"] = new Map();
      if (next) {
        position = next[1].changed;
        const { values, context } = this.get(next[0]);
        if (values.length === 0 && position <= start) continue;
        const summarize = (value: Version) => ({ ...value, data: undefined, length: value.data.length });
        const summaries = values.map((value) => (value.data.length > this.maxEventBytes ? summarize(value) : value));
        changes.set(next[0], { context, values: summaries });
      } else if (synced) {
        await new Promise<void>((resolve) => this.#watchers.push(resolve));
        continue;
      }
      synced ||= !next;
      yield { reset: false, changes, synced: !next, cursor: `${position}:${start}` };
    }
  }

  readonly #wakeWatchers = () => this.#watchers.splice(0).forEach((wake) => wake());
}

/** A FakeProfile has the storage, the lock and the channel that the tabs of one browser profile share. */
export class FakeProfile {
  readonly data: Snapshot = { rows: new Map() };
  readonly #lock = new Mutex();
  readonly #listeners = new Set<(message: Message) => void>();

  /** The hooks can delay a message, and delay or fail a transaction. */
  openStore({ beforeCommit = async () => {}, beforeMessage = () => setImmediate() } = {}): Store {
    const inbox = new Mutex();
    let own: (message: Message) => void;
    return {
      load: async (keys) => selectRows(this.data, keys),
      update: async (keys, change) => {
        await beforeCommit();
        applyChanges(this.data, change(selectRows(this.data, keys)));
      },
      runAsLeader: (signal, task) =>
        new Promise((resolve, reject) => {
          const giveUp = () => resolve();
          signal.addEventListener("abort", giveUp);
          const lead = async () => {
            signal.removeEventListener("abort", giveUp);
            if (!signal.aborted) await task();
          };
          this.#lock.run(lead).then(resolve, reject);
        }),
      tabs: {
        post: (message) => this.#listeners.forEach((listener) => listener === own || listener(message)),
        listen: (listener) => {
          own = (message) => void inbox.run(() => beforeMessage().then(() => listener(message)));
          this.#listeners.add(own);
        },
      },
      close: async () => void this.#listeners.delete(own),
    };
  }
}
