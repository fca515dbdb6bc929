import { isEmptyRow, type Row } from "./row.js";
import type { Snapshot, StoreOpener } from "./store.js";

/** Keeps a replica only in memory. Edits that have not been uploaded are lost when it closes. */
export function memoryStore(): StoreOpener {
  return async () => {
    const data: Snapshot = { rows: new Map() };
    return {
      load: async (keys) => selectRows(data, keys),
      update: async (keys, change) => applyChanges(data, change(selectRows(data, keys))),
      runAsLeader: (_signal, task) => task(),
      erase: async () => data.rows.clear(),
      close: async () => {},
    };
  };
}

export function selectRows(data: Snapshot, keys: Iterable<string> = data.rows.keys()): Snapshot {
  const rows = new Map<string, Row>();
  for (const key of keys) {
    const row = data.rows.get(key);
    if (row) rows.set(key, row);
  }
  return { rows, feed: data.feed };
}

export function applyChanges(data: Snapshot, changes: Snapshot): void {
  for (const [key, row] of changes.rows) {
    if (isEmptyRow(row)) data.rows.delete(key);
    else data.rows.set(key, row);
  }
  data.feed = changes.feed ?? data.feed;
}
