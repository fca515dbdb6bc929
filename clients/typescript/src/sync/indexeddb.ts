import { sleep } from "../time.js";
import { leadTabs } from "./locks.js";
import { isEmptyRow, type Row, storageFormat } from "./row.js";
import type { Snapshot, StoreOpener } from "./store.js";

const tables = ["rows", "feed"];
const feedKey = "state";
const maxDeletionWait = 2000;

/** Keeps a replica in the IndexedDB database "NAME:BUCKET/PREFIX", which all tabs of the page's origin share. */
export function indexedDBStore(name = "starling"): StoreOpener {
  return async (scope) => {
    if (!globalThis.indexedDB) throw new Error("IndexedDB is not available: set the option store to fileStore(path) or memoryStore()");
    const fullName = `${name}:${scope}`;
    const database = new Database(fullName);
    await database.connect();
    const channel = new BroadcastChannel(fullName);
    return {
      load: (keys) => database.run((connection) => readSnapshot(connection.transaction(tables), keys)),
      update: (keys, change) => database.run((connection) => updateRows(connection, keys, change)),
      runAsLeader: (signal, task) => leadTabs(channel, signal, task),
      attach: (rows, onErased) => void (database.tab = { rows, onErased }),
      erase: () => database.erase(),
      tabs: {
        post: (message) => channel.postMessage(message),
        listen: (listener) => channel.addEventListener("message", (event) => listener(event.data)),
      },
      async close() {
        channel.close();
        await database.close();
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

/** A Database reconnects after the browser has closed its connection, which happens when storage fails or is cleared. */
class Database {
  tab?: { rows: ReadonlyMap<string, Row>; onErased(): void };
  #connection?: Promise<IDBDatabase>;
  #closed = false;

  constructor(readonly name: string) {}

  async connect(): Promise<IDBDatabase> {
    if (this.#closed) throw new Error("the replica is closed: open a new one");
    return (this.#connection ??= this.#open().catch((error) => {
      this.#connection = undefined;
      throw error;
    }));
  }

  /** Runs a transaction. If the connection is broken, the transaction has had no effect, and is repeated once on a new one. */
  async run<T>(transact: (connection: IDBDatabase) => Promise<T>): Promise<T> {
    const connection = await this.connect();
    try {
      return await transact(connection);
    } catch (error) {
      if (!["InvalidStateError", "UnknownError", "AbortError"].includes((error as Error)?.name)) throw error;
      await this.#disconnect();
      return transact(await this.connect());
    }
  }

  async erase(): Promise<void> {
    // A suspended tab delays the deletion of the database, so the tables are cleared first.
    await this.run((connection) => {
      const transaction = connection.transaction(tables, "readwrite", { durability: "strict" });
      for (const table of tables) transaction.objectStore(table).clear();
      return awaitCommit(transaction);
    });
    await this.close();
    const request = indexedDB.deleteDatabase(this.name);
    await Promise.race([awaitRequest(request), sleep(maxDeletionWait)]);
  }

  close(): Promise<void> {
    this.#closed = true;
    return this.#disconnect();
  }

  async #disconnect(): Promise<void> {
    const opening = this.#connection;
    this.#connection = undefined;
    await opening?.then((connection) => connection.close(), () => {});
  }

  async #open(): Promise<IDBDatabase> {
    const request = indexedDB.open(this.name, storageFormat);
    request.onupgradeneeded = () => {
      const [rows] = tables.map((table) => request.result.createObjectStore(table));
      // The cursor is left out, because it may be ahead of this tab's rows. The change feed then starts over.
      for (const [key, row] of this.tab?.rows ?? []) rows.put({ ...row, reportedIn: undefined }, key);
    };
    const connection = await awaitRequest(request);
    // Pending edits may exist only in memory at this point. If reconnecting fails, the next transaction reports it.
    connection.onclose = () => void this.#disconnect().then(() => this.connect()).catch(() => {});
    connection.onversionchange = () => {
      void this.close();
      this.tab?.onErased();
    };
    return connection;
  }
}

function awaitCommit(transaction: IDBTransaction): Promise<unknown> {
  return new Promise((resolve, reject) => {
    transaction.oncomplete = resolve;
    transaction.onabort = () => reject(transaction.error ?? new Error("the IndexedDB transaction was aborted"));
  });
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
  const committed = awaitCommit(transaction);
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
