import { applyEvent, applyRead } from "./inbox.js";
import {
  acknowledgeUpload,
  cancelUpload,
  findNextEdit,
  needsRead,
  prepareUpload,
  rejectEdit,
  type Resolver,
  retryEdits,
  type Upload,
} from "./outbox.js";
import { describeError, type FeedPage, isRejection, type ReadResult, type Remote, type RequestError } from "./remote.js";
import type { Problem, Row } from "./row.js";
import type { Connection } from "./store.js";
import type { Table } from "./table.js";
import { Mutex, type Timer, Wakeup } from "./tasks.js";

const maxKeysPerRound = 100;
const maxRetryDelay = 10_000;

function computeRetryDelay(failures: number): number {
  return Math.min(100 * 2 ** failures, maxRetryDelay) * (0.5 + Math.random() / 2);
}

interface Config {
  table: Table;
  remote: Remote;
  timer: Timer;
  signal: AbortSignal;
  createResolver(key: string): Resolver;
  onConnection(connection: Connection): void;
}

/**
 * A Synchronizer runs in one tab of a device. One loop stores the events of the change feed. The other works in rounds, each of
 * which reads some keys, merges their edits and writes them.
 */
export class Synchronizer {
  readonly #config: Config;
  // Events wait while a round runs. Otherwise a slow response could overwrite a newer event, which the feed would not repeat.
  readonly #mutex = new Mutex();
  readonly #work: Wakeup;
  readonly #reconnect: Wakeup;
  // The keys that were read or written directly since the current request for the change feed began.
  readonly #accessed = new Set<string>();
  #state: Connection["state"] = "connecting";
  #feedError?: Problem;
  #roundError?: Problem;
  #roundSize = maxKeysPerRound;
  #backingOff = false;

  constructor(config: Config) {
    this.#config = config;
    this.#work = new Wakeup(config.timer);
    this.#reconnect = new Wakeup(config.timer);
    config.signal.addEventListener("abort", () => this.retryNow());
  }

  /** Synchronizes until the signal aborts. */
  async run(): Promise<void> {
    const { table, signal } = this.#config;
    this.publishState();
    for (let failures = 0; !signal.aborted; failures++) {
      try {
        await table.reload();
        // The token or the server's limits may have changed since these edits were rejected.
        await table.update([...table.unsettled], retryEdits);
        break;
      } catch (error) {
        this.#setFeedState("offline", describeError(error));
        await this.#reconnect.wait(computeRetryDelay(failures));
      }
    }
    await Promise.all([this.#followFeed(), this.#runRounds()]);
  }

  /** Announces new edits or downloads. While whole requests fail, they wait for the next retry. */
  notifyWork(): void {
    if (!this.#backingOff) this.#work.notify();
  }

  /** Ends the delays before the next retries. */
  retryNow(): void {
    this.#work.notify();
    this.#reconnect.notify();
  }

  publishState(): void {
    if (!this.#config.signal.aborted) this.#config.onConnection({ state: this.#state, error: this.#feedError ?? this.#roundError });
  }

  #setFeedState(state: Connection["state"], error?: Problem): void {
    this.#state = state;
    this.#feedError = error;
    this.publishState();
  }

  async #followFeed(): Promise<void> {
    const { table, remote, signal } = this.#config;
    let cursorRejected = false;
    for (let failures = 0; !signal.aborted; failures++) {
      try {
        await this.#mutex.run(async () => this.#accessed.clear());
        const cursor = cursorRejected ? undefined : table.feed.cursor;
        let startsOver = cursor === undefined;
        for await (const page of remote.watch(cursor, signal)) {
          await this.#mutex.run(() => this.#storePage({ ...page, reset: page.reset || startsOver }));
          startsOver = cursorRejected = false;
          if (page.synced) {
            failures = 0;
            this.#setFeedState("live");
            this.#work.notify();
          } else if (page.reset || this.#state === "offline") {
            this.#setFeedState("connecting");
          }
          this.notifyWork();
        }
      } catch (error) {
        const problem = describeError(error);
        cursorRejected ||= problem.code === "bad_context";
        // A healthy stream also ends, whenever its token expires.
        if (this.#state === "live") this.#setFeedState("connecting");
        else this.#setFeedState("offline", problem);
      }
      if (!signal.aborted) await this.#reconnect.wait(computeRetryDelay(failures));
    }
  }

  // Stores events together with their cursor. After a reset, the old data stays until the feed has reported all existing keys.
  async #storePage(page: FeedPage): Promise<void> {
    const { table } = this.#config;
    const resets = table.feed.resets + (page.reset ? 1 : 0);
    const listing = table.feed.listing || page.reset;
    const isMissing = (row: Row) => listing && page.synced && row.reportedIn !== resets;
    // Once the feed has caught up, it has passed every read and write that was made before it connected.
    const isPassed = (row: Row, key: string) => page.synced && row.aheadOfFeed && !row.download && !this.#accessed.has(key);

    const keys = new Set(page.changes.keys());
    for (const [key, row] of page.synced ? table.rows : []) {
      if (isMissing(row) || isPassed(row, key)) keys.add(key);
    }
    const change = (row: Row, key: string): Row => {
      const event = page.changes.get(key);
      if (event) row = { ...applyEvent(row, event.values, event.context), reportedIn: resets };
      else if (isMissing(row)) row = applyEvent(row, [], undefined);
      return isPassed(row, key) ? { ...row, aheadOfFeed: false } : row;
    };
    await table.update([...keys], change, { cursor: page.cursor, resets, listing: listing && !page.synced });
  }

  async #runRounds(): Promise<void> {
    const { table, signal } = this.#config;
    let failures = 0;
    while (!signal.aborted) {
      const keys = [...table.unsettled].filter((key) => table.get(key).download || findNextEdit(table.get(key)));
      const error = await this.#syncKeys(keys);
      if (error || this.#roundError) {
        this.#roundError = error;
        this.publishState();
      }
      failures = error ? failures + 1 : 0;
      if (error) await this.#work.wait(computeRetryDelay(failures));
      else if (keys.length === 0) await this.#work.wait();
      this.#backingOff = false;
    }
  }

  // Tries each key once, so that a failing key does not block the others. It returns an error if any key must be retried.
  async #syncKeys(keys: string[]): Promise<Problem | undefined> {
    const errors: RequestError[] = [];
    try {
      while (keys.length > 0 && !this.#config.signal.aborted) {
        await this.#mutex.run(() => this.#runRound(keys.splice(0, this.#roundSize), errors));
        this.#roundSize = Math.min(this.#roundSize * 2, maxKeysPerRound);
      }
    } catch (error) {
      // On a slow connection, a large round might time out on every attempt.
      this.#roundSize = Math.ceil(this.#roundSize / 2);
      this.#backingOff = true;
      return describeError(error);
    }
    return errors[0] && describeError(errors[0]);
  }

  async #runRound(keys: string[], errors: RequestError[]): Promise<void> {
    const { table, remote, signal, createResolver } = this.#config;
    for (const key of keys) this.#accessed.add(key);
    const toRead = keys.filter((key) => table.get(key).download || table.get(key).edits.some(needsRead));
    const reads = toRead.length > 0 ? await remote.read(toRead, signal) : new Map<string, ReadResult>();

    const uploads = new Map<string, Upload>();
    await table.update(keys, (row, key) => {
      const read = reads.get(key);
      const edit = findNextEdit(row);
      if (read?.error) {
        if (edit && isRejection(read.error)) return rejectEdit(row, edit.id, read.error);
        errors.push(read.error);
        return row;
      }
      if (read) row = applyRead(row, read.values, read.context);
      if (!edit || (!read && needsRead(edit))) return row;
      const prepared = prepareUpload(row, edit, createResolver(key));
      if (prepared.upload) uploads.set(key, prepared.upload);
      return prepared.row;
    });
    if (uploads.size > 0) await this.#sendUploads(uploads, reads, errors);
  }

  async #sendUploads(uploads: Map<string, Upload>, reads: Map<string, ReadResult>, errors: RequestError[]): Promise<void> {
    const { table, remote, signal } = this.#config;
    const writes = [...uploads].map(([key, { edit, replaces }]) => {
      return { key, value: edit.value, ttl: edit.ttl, context: replaces ? reads.get(key)?.context : undefined };
    });
    for await (const results of remote.write(writes, signal)) {
      await table.update([...results.keys()], (row, key) => {
        const upload = uploads.get(key)!;
        const { error, context } = results.get(key)!;
        if (!error) return acknowledgeUpload(row, upload, context, remote.now());
        if (error.outcome === "not_applied") row = cancelUpload(row, upload);
        if (isRejection(error)) return rejectEdit(row, upload.edit.id, error);
        errors.push(error);
        return row;
      });
    }
  }
}
