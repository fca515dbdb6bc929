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
import { describeError, type FeedPage, isRejection, isUnreadable, type ReadResult, type Remote, type RequestError } from "./remote.js";
import type { FeedState, Problem, Row } from "./row.js";
import type { Connection } from "./store.js";
import type { Table } from "./table.js";
import { Mutex, type Timer, Wakeup } from "./tasks.js";

const maxKeysPerRound = 100;
// A round ends with the key that reaches this size, so that it occupies neither a node's memory nor a slow connection for long.
const maxBytesPerRound = 512 * 1024;
const maxRetryDelay = 10_000;

function computeRetryDelay(failures: number): number {
  return Math.min(100 * 2 ** failures, maxRetryDelay) * (0.5 + Math.random() / 2);
}

// Estimates the bytes that a round transfers for a key. Release 0.5 stored no lengths with its pending downloads.
function estimateBytes(row: Row): number {
  const sizes = row.download?.map(({ data, length }) => data?.length ?? length ?? maxBytesPerRound) ?? row.remote.map((v) => v.data.length);
  return sizes.reduce((sum, size) => sum + size, findNextEdit(row)?.value?.data.length ?? 0);
}

// The keys to retry after a delay. A key has no error here if its row reports the problem.
type Failures = Map<string, RequestError | undefined>;

interface Config {
  table: Table;
  remote: Remote;
  timer: Timer;
  signal: AbortSignal;
  createResolver(key: string): Resolver;
  onConnection(connection: Connection): void;
  onCaughtUp(ids: string[]): void;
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
  readonly #id = crypto.randomUUID();
  readonly #stopping = new AbortController();
  // For each key, how many of its rounds in a row have failed as a whole.
  readonly #failedRounds = new Map<string, number>();
  // The IDs that catchUp has received, and that onCaughtUp has not.
  readonly #catchUps = new Set<string>();
  #feedRequest = new AbortController();
  #requestSynced = false;
  #state: Connection["state"] = "connecting";
  #feedError?: Problem;
  #roundError?: Problem;
  #roundSize = maxKeysPerRound;
  #backingOff = false;

  constructor(config: Config) {
    this.#config = { ...config, signal: this.#stopping.signal };
    this.#work = new Wakeup(config.timer);
    this.#reconnect = new Wakeup(config.timer);
    config.signal.addEventListener("abort", () => this.stop(), { signal: this.#stopping.signal });
  }

  /** Synchronizes until the signal aborts, stop is called, or the store names another leader. */
  async run(): Promise<void> {
    const { table, signal } = this.#config;
    this.publishState();
    for (let failures = 0; !signal.aborted; failures++) {
      try {
        await table.updateFeed({ leader: this.#id });
        await table.reload();
        // The token or the server's limits may have changed since these edits were rejected.
        await this.#update([...table.unsettled], retryEdits);
        break;
      } catch (error) {
        this.#setFeedState("offline", describeError(error));
        await this.#reconnect.wait(computeRetryDelay(failures));
      }
    }
    await Promise.all([this.#followFeed(), this.#runRounds()]);
  }

  stop(): void {
    this.#stopping.abort();
    this.#feedRequest.abort();
    this.retryNow();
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

  /** Passes the IDs to onCaughtUp once a feed request that begins after this call has caught up. An open stream may be lagging. */
  catchUp(ids: string[]): void {
    for (const id of ids) this.#catchUps.add(id);
    this.#renewFeedIfNeeded();
  }

  // A request that is still catching up continues, because frequent calls would otherwise keep every request from finishing.
  #renewFeedIfNeeded(): void {
    if (this.#catchUps.size > 0 && this.#requestSynced) this.#feedRequest.abort();
  }

  publishState(): void {
    if (!this.#config.signal.aborted) this.#config.onConnection({ state: this.#state, error: this.#feedError ?? this.#roundError });
  }

  // A tab can be suspended with a response in hand, while another tab takes over and stores newer data. If the first tab then
  // stored its response, the feed would not repeat the newer data. So each transaction checks who the leader is.
  #update(keys: string[], change: (row: Row, key: string) => Row, feed?: FeedState): Promise<void> {
    return this.#config.table.update(keys, change, ({ leader }) => {
      if (leader === this.#id) return feed && { ...feed, leader };
      this.stop();
      throw new Error("another tab synchronizes the replica");
    });
  }

  // A new connection may have a new token, for example because the right user has signed in again.
  async #retryForbiddenEdits(): Promise<void> {
    const { table } = this.#config;
    const keys = [...table.unsettled].filter((key) => table.get(key).edits.some((edit) => edit.problem?.code === "lacks_role"));
    if (keys.length > 0) await this.#update(keys, retryEdits);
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
      this.#feedRequest = new AbortController();
      this.#requestSynced = false;
      const request = this.#feedRequest.signal;
      const catchUps = [...this.#catchUps];
      try {
        await this.#mutex.run(async () => this.#accessed.clear());
        const cursor = cursorRejected ? undefined : table.feed.cursor;
        let startsOver = cursor === undefined;
        for await (const page of remote.watch(cursor, request)) {
          await this.#mutex.run(() => this.#storePage({ ...page, reset: page.reset || startsOver }));
          startsOver = cursorRejected = false;
          if (page.synced) {
            await this.#retryForbiddenEdits();
            failures = 0;
            this.#setFeedState("live");
            this.#work.notify();
            this.#finishCatchUps(catchUps.splice(0));
          } else if (page.reset || this.#state === "offline") {
            this.#setFeedState("connecting");
          }
          this.notifyWork();
        }
      } catch (error) {
        if (request.aborted) continue;
        const problem = describeError(error);
        cursorRejected ||= problem.code === "bad_context";
        // A healthy stream also ends, whenever its token expires.
        if (this.#state === "live") this.#setFeedState("connecting");
        else this.#setFeedState("offline", problem);
      }
      if (!request.aborted) await this.#reconnect.wait(computeRetryDelay(failures));
    }
  }

  #finishCatchUps(ids: string[]): void {
    for (const id of ids) this.#catchUps.delete(id);
    if (ids.length > 0 && !this.#config.signal.aborted) this.#config.onCaughtUp(ids);
    this.#requestSynced = true;
    this.#renewFeedIfNeeded();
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
    await this.#update([...keys], change, { cursor: page.cursor, resets, listing: listing && !page.synced });
  }

  async #runRounds(): Promise<void> {
    const { signal } = this.#config;
    let failures = 0;
    while (!signal.aborted) {
      const failed: Failures = new Map();
      const keys = this.#listWork(failed);
      const isIdle = keys.length === 0;
      const error = await this.#syncKeys(keys, failed);
      if (error || this.#roundError) {
        this.#roundError = error;
        this.publishState();
      }
      failures = error || failed.size > 0 ? failures + 1 : 0;
      if (failures > 0) await this.#work.wait(computeRetryDelay(failures));
      else if (isIdle) await this.#work.wait();
      this.#backingOff = false;
    }
  }

  // Returns the keys to upload or download. Large keys, and keys that may have made a round fail, come last.
  #listWork(failed: Failures): string[] {
    const { table } = this.#config;
    return [...table.unsettled]
      .filter((key) => !failed.has(key) && (table.get(key).download || findNextEdit(table.get(key))))
      .map((key) => ({ key, failures: this.#failedRounds.get(key) ?? 0, bytes: estimateBytes(table.get(key)) }))
      .sort((a, b) => a.failures - b.failures || a.bytes - b.bytes)
      .map(({ key }) => key);
  }

  // Tries each key once, so that a failing key does not block the others. It returns the error to show in the status.
  async #syncKeys(keys: string[], failed: Failures): Promise<Problem | undefined> {
    const { table, signal } = this.#config;
    while (keys.length > 0 && !signal.aborted) {
      const round: string[] = [];
      let bytes = 0;
      try {
        await this.#mutex.run(() => {
          while (keys.length > 0 && round.length < this.#roundSize && bytes < maxBytesPerRound) {
            bytes += estimateBytes(table.get(keys[0]));
            round.push(keys.shift()!);
          }
          return this.#runRound(round, failed);
        });
      } catch (error) {
        // Smaller rounds separate a key that breaks its response from the others.
        for (const key of round) this.#failedRounds.set(key, (this.#failedRounds.get(key) ?? 0) + 1);
        this.#roundSize = Math.ceil(round.length / 2);
        this.#backingOff = true;
        return describeError(error);
      }
      for (const key of round) this.#failedRounds.delete(key);
      this.#roundSize = Math.min(this.#roundSize * 2, maxKeysPerRound);
      // New edits must not wait for all remaining large values.
      if (bytes >= maxBytesPerRound) keys = this.#listWork(failed);
    }
    const error = [...failed.values()].find(Boolean);
    return error && describeError(error);
  }

  async #runRound(keys: string[], failed: Failures): Promise<void> {
    const { table, remote, signal, createResolver } = this.#config;
    for (const key of keys) this.#accessed.add(key);
    const toRead = keys.filter((key) => table.get(key).download || table.get(key).edits.some(needsRead));
    const reads = toRead.length > 0 ? await remote.read(toRead, signal) : new Map<string, ReadResult>();

    const uploads = new Map<string, Upload>();
    await this.#update(keys, (row, key) => {
      const read = reads.get(key);
      const edit = findNextEdit(row);
      if (read?.error) {
        if (edit && isRejection(read.error)) return rejectEdit(row, edit.id, read.error);
        const unreadable = !edit && row.download && isUnreadable(read.error);
        failed.set(key, unreadable ? undefined : read.error);
        return unreadable && !row.unreadable ? { ...row, unreadable: describeError(read.error) } : row;
      }
      if (read) row = applyRead(row, read.values, read.context);
      if (!edit || (!read && needsRead(edit))) return row;
      const prepared = prepareUpload(row, edit, createResolver(key));
      if (prepared.upload) uploads.set(key, prepared.upload);
      return prepared.row;
    });
    if (uploads.size > 0) await this.#sendUploads(uploads, reads, failed);
  }

  async #sendUploads(uploads: Map<string, Upload>, reads: Map<string, ReadResult>, failed: Failures): Promise<void> {
    const { remote, signal } = this.#config;
    const writes = [...uploads].map(([key, { edit, replaces }]) => {
      return { key, value: edit.value, ttl: edit.ttl, context: replaces ? reads.get(key)?.context : undefined };
    });
    for await (const results of remote.write(writes, signal)) {
      await this.#update([...results.keys()], (row, key) => {
        const upload = uploads.get(key)!;
        const { error, context } = results.get(key)!;
        if (!error) return acknowledgeUpload(row, upload, context, remote.now());
        if (error.outcome === "not_applied") row = cancelUpload(row, upload);
        if (isRejection(error)) return rejectEdit(row, upload.edit.id, error);
        failed.set(key, error);
        return row;
      });
    }
  }
}
