// Devices keep their data when an application upgrades this package. Each file in testdata was written by the code of one release.

import assert from "node:assert/strict";
import { copyFile, mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { fileStore } from "../../src/sync/file.js";
import { openDevice, overwrite, readServer } from "./device.js";
import { FakeProfile, FakeServer } from "./fakes.js";
import { mergeWords, readTexts } from "./support.js";

const releases = { "0.5": "b9f13c7", "0.6": "20171f0", "0.7": "c5788b8", "0.8": "5fe3a97" };
const scope = "notes/";
const binary = { data: new Uint8Array([0, 255, 10]), contentType: "image/png", meta: { owner: "ann" } };

function createServer(): FakeServer {
  const server = new FakeServer();
  for (const key of ["kept", "edited", "deleted", "conflict"]) overwrite(server, key, "old");
  return server;
}

// Writes the file of a device that has downloaded the server's keys, and has then edited them offline.
async function recordReplica(path: string): Promise<void> {
  const device = await openDevice(createServer());
  device.list(); // An edit replaces only the values that the application has read.
  device.disconnect();
  await device.put("edited", "new");
  await device.put("conflict", "mine");
  await device.put("binary", binary, { ttl: 60_000 });
  await device.delete("deleted");
  const store = await fileStore(path)(scope);
  await store.update([], () => device.profile.data);
  await store.close();
}

for (const [release, commit] of Object.entries(releases)) {
  test(`a replica of release ${release} keeps its data, and uploads its offline edits`, async (t) => {
    const recorded = fileURLToPath(new URL(`../../../test/sync/testdata/replica-${commit}.txt`, import.meta.url));
    if (process.env.WRITE_REPLICA === commit) await recordReplica(recorded);
    const dir = await mkdtemp(join(tmpdir(), "starling-replica-"));
    t.after(() => rm(dir, { recursive: true }));
    await copyFile(recorded, join(dir, "replica"));
    const store = await fileStore(join(dir, "replica"))(scope);
    const profile = new FakeProfile();
    Object.assign(profile.data, await store.load());
    await store.close();

    const server = createServer();
    overwrite(server, "conflict", "theirs");
    const device = await openDevice(server, { profile, merge: mergeWords });
    await device.flush();
    assert.equal(profile.data.feed?.listing, false);
    assert.deepEqual(readTexts(device, "kept"), ["old"]);
    assert.deepEqual(["edited", "deleted", "conflict"].map((key) => readServer(server, key)), [["new"], [], ["mine theirs"]]);
    const [{ data, contentType, meta, expires }] = server.get("binary").values;
    assert.deepEqual({ data, contentType, meta, expires }, { ...binary, expires: 60_000 });
  });
}
