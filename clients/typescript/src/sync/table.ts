import { emptyRow, type FeedState, isEmptyRow, type Row } from "./row.js";
import type { Store } from "./store.js";
import { Mutex } from "./tasks.js";

const initialFeed: FeedState = { resets: 0, listing: false };

/** A Table is a tab's copy of the store in memory. Reads use the copy, while changes always start from the stored rows. */
export class Table {
  readonly rows = new Map<string, Row>();
  /** The keys that have an edit, a pending download or a problem. */
  readonly unsettled = new Set<string>();
  feed = initialFeed;

  readonly #store: Store;
  readonly #onChange: (keys: string[]) => void;
  readonly #mutex = new Mutex();

  constructor(store: Store, onChange: (keys: string[]) => void) {
    this.#store = store;
    this.#onChange = onChange;
  }

  get(key: string): Row {
    return this.rows.get(key) ?? emptyRow;
  }

  /** Copies the given keys, or all keys, from the store. */
  reload(keys?: string[]): Promise<void> {
    return this.#mutex.run(async () => {
      const { rows, feed } = await this.#store.load(keys);
      for (const key of keys ?? this.rows.keys()) rows.set(key, rows.get(key) ?? emptyRow);
      this.#copyRows(rows, feed);
    });
  }

  /**
   * Changes the given rows, and optionally the position in the change feed, in one transaction. changeFeed runs first, and can
   * throw to cancel the transaction.
   */
  update(keys: string[], change: (row: Row, key: string) => Row, changeFeed?: (feed: FeedState) => FeedState | undefined): Promise<void> {
    return this.#mutex.run(async () => {
      if (keys.length === 0 && !changeFeed) return;
      let feed: FeedState | undefined;
      const rows = new Map<string, Row>();
      await this.#store.update(keys, (stored) => {
        rows.clear(); // The store may repeat a transaction.
        feed = changeFeed?.(stored.feed ?? initialFeed);
        for (const key of keys) {
          const before = stored.rows.get(key) ?? emptyRow;
          const after = change(before, key);
          if (after !== before) rows.set(key, after);
        }
        // This tab could close between the commit and a later message. The reads of the other tabs wait for the transaction.
        if (rows.size > 0) this.#store.tabs?.post({ type: "changed", keys: [...rows.keys()] });
        return { rows, feed };
      });
      this.#copyRows(rows, feed);
    });
  }

  updateFeed(fields: Partial<FeedState>): Promise<void> {
    return this.update([], (row) => row, (feed) => ({ ...feed, ...fields }));
  }

  /** Closes the store after the transactions that are already queued, and optionally erases it. */
  close(erase: boolean): Promise<void> {
    return this.#mutex.run(async () => {
      try {
        if (erase) await this.#store.erase?.();
      } finally {
        await this.#store.close();
      }
    });
  }

  /** Empties the copy in memory. */
  clear(): void {
    this.#copyRows(new Map([...this.rows.keys()].map((key) => [key, emptyRow])), initialFeed);
  }

  #copyRows(rows: Map<string, Row>, feed: FeedState | undefined): void {
    this.feed = feed ?? this.feed;
    for (const [key, row] of rows) {
      if (isEmptyRow(row)) this.rows.delete(key);
      else this.rows.set(key, row);
      if (row.edits.length > 0 || row.download || row.deleteDropped) this.unsettled.add(key);
      else this.unsettled.delete(key);
    }
    if (rows.size > 0) this.#onChange([...rows.keys()]);
  }
}
