import { isEmptyRow, type Row, storageFormat } from "./row.js";
import type { Snapshot, StoreOpener } from "./store.js";

const tables = ["rows", "feed"];
const feedKey = "state";

/** Keeps a replica in the IndexedDB database "NAME:BUCKET/PREFIX", which all tabs of the page's origin share. */
export function indexedDBStore(name = "starling"): StoreOpener {
  return async (scope) => {
    if (!globalThis.indexedDB) throw new Error("IndexedDB is not available: set the option store to fileStore(path) or memoryStore()");
    const fullName = `${name}:${scope}`;
    const database = await openDatabase(fullName);
    const channel = new BroadcastChannel(fullName);
    return {
      load: async (keys) => readSnapshot(database.transaction(tables), keys),
      update: (keys, change) => updateRows(database, keys, change),
      async runAsLeader(signal, task) {
        try {
          await navigator.locks.request(fullName, { signal }, task);
        } catch (error) {
          if (!signal.aborted) throw error;
        }
      },
      tabs: {
        post: (message) => channel.postMessage(message),
        listen: (listener) => channel.addEventListener("message", (event) => listener(event.data)),
      },
      async close() {
        channel.close();
        database.close();
      },
    };
  };
}

function awaitRequest<T>(request: IDBRequest<T>): Promise<T> {
  return new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
}

async function openDatabase(name: string): Promise<IDBDatabase> {
  const request = indexedDB.open(name, storageFormat);
  request.onupgradeneeded = () => tables.forEach((table) => request.result.createObjectStore(table));
  const database = await awaitRequest(request);
  // An open connection would block a tab that deletes the database, for example when the user signs out.
  database.onversionchange = () => database.close();
  return database;
}

async function readSnapshot(transaction: IDBTransaction, keys?: string[]): Promise<Snapshot> {
  const table = transaction.objectStore("rows");
  const [feed, names, values] = await Promise.all([
    awaitRequest(transaction.objectStore("feed").get(feedKey)),
    keys ?? awaitRequest(table.getAllKeys()),
    keys ? Promise.all(keys.map((key) => awaitRequest(table.get(key)))) : awaitRequest(table.getAll()),
  ]);
  const rows = new Map<string, Row>();
  values.forEach((row, i) => row && rows.set(String(names[i]), row));
  return { rows, feed };
}

async function updateRows(database: IDBDatabase, keys: string[], change: (stored: Snapshot) => Snapshot): Promise<void> {
  const transaction = database.transaction(tables, "readwrite", { durability: "strict" });
  const committed = new Promise((resolve, reject) => {
    transaction.oncomplete = resolve;
    transaction.onabort = () => reject(transaction.error ?? new Error("the IndexedDB transaction was aborted"));
  });
  const written = readSnapshot(transaction, keys).then((stored) => {
    try {
      const { rows, feed } = change(stored);
      for (const [key, row] of rows) {
        if (isEmptyRow(row)) transaction.objectStore("rows").delete(key);
        else transaction.objectStore("rows").put(row, key);
      }
      if (feed) transaction.objectStore("feed").put(feed, feedKey);
    } catch (error) {
      transaction.abort();
      throw error;
    }
  });
  await Promise.all([written, committed]);
}
