import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, stat, truncate, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { fileStore } from "../../src/sync/file.js";
import { openReplica, type Replica } from "../../src/sync/index.js";
import { readTexts } from "./support.js";

const dir = await mkdtemp(join(tmpdir(), "starling-replica-"));
after(() => rm(dir, { recursive: true }));

async function useOffline<T>(path: string, use: (replica: Replica) => T, prefix = ""): Promise<T> {
  const fetch = () => Promise.reject(new Error("offline"));
  const replica = await openReplica({ url: "http://localhost", bucket: "notes", prefix, fetch, store: fileStore(path) });
  try {
    return await use(replica);
  } finally {
    await replica.close();
  }
}

test("a saved edit survives SIGKILL, and only one process can open the file", async () => {
  const path = join(dir, "killed");
  const script = `
    import { openReplica } from "${new URL("../../src/sync/index.js", import.meta.url)}";
    import { fileStore } from "${new URL("../../src/sync/file.js", import.meta.url)}";
    const fetch = () => Promise.reject(new Error("offline"));
    const replica = await openReplica({ url: "http://localhost", bucket: "notes", fetch, store: fileStore(process.argv[1]) });
    await replica.put("k", { data: Buffer.from([0, 255, 10]), meta: { data: "text" } });
    console.log("saved");`;
  const child = spawn(process.execPath, ["--input-type=module", "-e", script, path], { stdio: ["ignore", "pipe", "inherit"] });
  await once(child.stdout, "data");
  await assert.rejects(useOffline(path, () => {}), /in use by process/).finally(() => child.kill("SIGKILL"));
  await once(child, "exit");
  const { siblings, pending } = await useOffline(path, (replica) => replica.get("k"));
  assert.deepEqual([siblings[0].data, siblings[0].meta, pending], [new Uint8Array([0, 255, 10]), { data: "text" }, true]);
  await useOffline(path, () => assert.rejects(useOffline(path, () => {}), /already open/));
});

test("an incomplete last transaction is dropped, and other damage is refused", async () => {
  const path = join(dir, "torn");
  await useOffline(path, (replica) => Promise.all([replica.put("first", "1"), replica.put("second", "2")]));
  await truncate(path, (await stat(path)).size - 10);
  await useOffline(path, (replica) => replica.put("third", "3"));
  assert.deepEqual(await useOffline(path, (replica) => replica.list().map((entry) => entry.key)), ["first", "third"]);

  await assert.rejects(useOffline(path, () => {}, "bob/"), /another format, bucket or prefix/);
  await writeFile(path, (await readFile(path, "utf8")).replace("first", "fixst"));
  await assert.rejects(useOffline(path, () => {}), /line 2 .* is damaged/);
});

test("the file does not grow with the number of edits", async () => {
  const path = join(dir, "new folder", "rewritten");
  await useOffline(path, async (replica) => {
    for (let i = 1; i <= 30; i++) await replica.put("k", String(i).padEnd(100_000));
  });
  assert.ok((await stat(path)).size < 2_000_000);
  assert.deepEqual(await useOffline(path, (replica) => readTexts(replica, "k").map(Number)), [30]);
});
