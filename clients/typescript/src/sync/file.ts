// A store for Node. The file has a header line, followed by one line for each transaction: a checksum, a space and JSON.

import { createHash } from "node:crypto";
import { mkdir, open, readdir, readFile, realpath, rename, rm, writeFile } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { applyChanges, selectRows } from "./memory.js";
import { storageFormat } from "./row.js";
import type { Snapshot, Store, StoreOpener } from "./store.js";

// The file is rewritten once it has grown to twice its size after the last rewrite, plus this many bytes.
const minGrowth = 1 << 20;
const openPaths = new Set<string>();

/** Keeps a replica in a file, which only one process on one machine may use at a time. */
export function fileStore(file: string): StoreOpener {
  return async (scope) => {
    await mkdir(dirname(file), { recursive: true });
    const path = join(await realpath(dirname(file)), basename(file));
    const header = `starling replica ${storageFormat} ${JSON.stringify(scope)}`;
    const unlock = await lockFile(path);
    try {
      return createStore(path, header, await readLog(path, header), unlock);
    } catch (error) {
      await unlock();
      throw error;
    }
  };
}

function createStore(path: string, header: string, data: Snapshot, unlock: () => Promise<void>): Store {
  // The bytes that may be appended before the next rewrite. It is zero whenever the file may end in an incomplete line.
  let room = 0;
  return {
    load: async (keys) => selectRows(data, keys),
    async update(keys, change) {
      const changes = change(selectRows(data, keys));
      if (changes.rows.size === 0 && !changes.feed) return;
      const line = encodeLine(changes);
      const available = room > 0 ? room : (await rewriteLog(path, header, data)) + minGrowth;
      room = 0;
      await writeDurably(path, "a", line);
      room = available - line.length;
      applyChanges(data, changes);
    },
    runAsLeader: (_signal, task) => task(),
    async erase() {
      data.rows.clear();
      for (const name of [`${path}.new`, path]) await rm(name, { force: true });
      await syncDirectory(path);
    },
    close: unlock,
  };
}

// Node has no file locks. Each process therefore creates PATH.lock.PID first, and then looks for the file of another live process.
async function lockFile(path: string): Promise<() => Promise<void>> {
  if (openPaths.has(path)) throw new Error(`${path} is already open: close the other replica, or use another file`);
  openPaths.add(path);
  const unlock = () => rm(`${path}.lock.${process.pid}`, { force: true }).finally(() => openPaths.delete(path));
  try {
    await writeFile(`${path}.lock.${process.pid}`, "");
    const prefix = `${basename(path)}.lock.`;
    for (const name of await readdir(dirname(path))) {
      const pid = name.startsWith(prefix) ? Number(name.slice(prefix.length)) : 0;
      if (!(pid > 0) || pid === process.pid) continue;
      if (isRunning(pid)) throw new Error(`${path} is in use by process ${pid}: stop it, or delete ${name} if that is another program`);
      await rm(join(dirname(path), name), { force: true });
    }
  } catch (error) {
    await unlock();
    throw error;
  }
  return unlock;
}

function isRunning(pid: number): boolean {
  try {
    return process.kill(pid, 0);
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === "EPERM";
  }
}

function computeChecksum(json: string): string {
  return createHash("sha256").update(json).digest("hex").slice(0, 16);
}

function encodeLine({ rows, feed }: Snapshot): string {
  const json = JSON.stringify({ rows: [...rows], feed }, function (name, value) {
    const original = this[name]; // For a Buffer, value is already the result of its toJSON method.
    return original instanceof Uint8Array ? { base64: Buffer.from(original).toString("base64") } : value;
  });
  return `${computeChecksum(json)} ${json}\n`;
}

function decodeLine(line: string): Snapshot | undefined {
  const json = line.slice(line.indexOf(" ") + 1);
  if (!line.startsWith(computeChecksum(json))) return undefined;
  const { rows, feed } = JSON.parse(json, (name, value) =>
    name === "data" && typeof value === "object" ? new Uint8Array(Buffer.from(value.base64, "base64")) : value,
  );
  return { rows: new Map(rows), feed };
}

async function readLog(path: string, header: string): Promise<Snapshot> {
  const text = await readFile(path, "utf8").catch((error) => (error.code === "ENOENT" ? "" : Promise.reject(error)));
  const [first, ...lines] = (text.trimEnd() || header).split("\n");
  if (first !== header) {
    throw new Error(`${path} does not begin with '${header}', so it has another format, bucket or prefix: use another file`);
  }
  const data: Snapshot = { rows: new Map() };
  for (const [i, line] of lines.entries()) {
    const changes = decodeLine(line);
    // A crash can leave only the last line incomplete, and that transaction was never confirmed.
    if (changes) applyChanges(data, changes);
    else if (i < lines.length - 1) throw new Error(`line ${i + 2} of ${path} is damaged: move the file away to download the data again`);
  }
  return data;
}

// Replaces the file atomically, and returns its size.
async function rewriteLog(path: string, header: string, data: Snapshot): Promise<number> {
  const text = `${header}\n${encodeLine(data)}`;
  await writeDurably(`${path}.new`, "w", text);
  await rename(`${path}.new`, path);
  await syncDirectory(path);
  return text.length;
}

async function syncDirectory(file: string): Promise<void> {
  if (process.platform === "win32") return; // Windows cannot sync a directory.
  const directory = await open(dirname(file));
  await directory.sync().finally(() => directory.close());
}

async function writeDurably(path: string, flags: "a" | "w", text: string): Promise<void> {
  const file = await open(path, flags, 0o600);
  try {
    await file.writeFile(text);
    await file.datasync();
  } finally {
    await file.close();
  }
}
