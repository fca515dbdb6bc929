import assert from "node:assert/strict";
import { test } from "node:test";
import * as Y from "yjs";
import { StarlingProvider } from "../../src/sync/yjs.js";
import { openDevice, overwrite, readServer, settle } from "./device.js";
import { FakeServer, unreachable } from "./fakes.js";

async function openEditor(server: FakeServer, options: Parameters<typeof openDevice>[1] = {}, doc = new Y.Doc()) {
  const device = await openDevice(server, options);
  const errors: unknown[] = [];
  const provider = new StarlingProvider(device, "essay", doc, { compactAt: 5, onError: (error) => errors.push(error) });
  const text = doc.getText();
  const type = async (letters: string) => {
    for (const letter of letters) {
      text.insert(text.length, letter);
      await settle();
    }
  };
  return { device, provider, errors, type, read: () => text.toString() };
}

test("concurrent compactions, lost responses and offline edits lose no update", async () => {
  const server = new FakeServer();
  let writeCount = 0;
  const ann = await openEditor(server);
  const bob = await openEditor(server, {
    merge: () => null,
    async *write(writes) {
      if (++writeCount % 4 === 0) throw unreachable;
      const results = new Map(writes.map((write) => [write.key, server.apply(write)]));
      if (writeCount % 3 === 0) throw unreachable;
      yield results;
    },
  });
  const cid = await openEditor(server);
  cid.device.disconnect();
  for (let i = 0; i < 20; i++) await Promise.all([ann.type("a"), bob.type("b"), cid.type("c"), bob.device.reconnect()]);
  assert.equal(cid.device.status().pending, 5, "four merged keys, and the one whose upload was tried");
  await cid.device.reconnect();
  while (bob.device.status().pending > 0) await bob.device.reconnect();
  await ann.type("!");

  const late = await openEditor(server);
  assert.equal([...late.read()].sort().join(""), `!${"a".repeat(20)}${"b".repeat(20)}${"c".repeat(20)}`);
  for (const editor of [ann, bob, cid]) assert.deepEqual([editor.read(), editor.errors], [late.read(), []]);
  assert.equal(late.device.list().length, 2);
});

test("a compaction keeps updates whose predecessors have not arrived", async () => {
  const server = new FakeServer();
  const source = new Y.Doc();
  const updates: Uint8Array[] = [];
  source.on("update", (update) => updates.push(update));
  source.getText().insert(0, "wx");
  source.getText().insert(2, "y");
  source.getText().delete(0, 1);
  const ann = await openEditor(server);
  for (const update of updates.slice(1)) await ann.device.add("essay/", update);
  await ann.type("aaaa");
  assert.equal(ann.device.list().length, 2);
  await ann.device.add("essay/", updates[0]);
  assert.equal((await openEditor(server)).read().replace("aaaa", ""), "xy");
});

test("a rejected compaction deletes nothing, and updates need no read", async () => {
  const server = new FakeServer();
  const error = { status: 413, code: "too_large", message: "too large" };
  const isMerged = (data?: Uint8Array) => new TextDecoder().decode(data).includes("abc");
  const ann = await openEditor(server, {
    read: () => assert.fail(),
    async *write(writes) {
      yield new Map(writes.map((write) => [write.key, isMerged(write.value?.data) ? { error } : server.apply(write)]));
    },
  });
  await ann.type("abcdefgh");
  assert.equal(ann.errors.length, 1);
  assert.equal(ann.device.list().length, 8);
  assert.equal((await openEditor(server)).read(), "abcdefgh");
});

test("a document's earlier contents are saved once, and a failed save is repeated", async () => {
  const server = new FakeServer();
  const doc = new Y.Doc();
  doc.getText().insert(0, "a");
  let full = false;
  const ann = await openEditor(server, { beforeCommit: async () => assert.ok(!full) }, doc);
  await settle();
  full = true;
  await ann.type("b");
  full = false;
  await ann.provider.destroy();
  await openEditor(server, {}, doc);
  assert.deepEqual([(await openEditor(server)).read(), server.writeCount, ann.errors.length], ["ab", 2, 1]);
});

test("other data below the document's name is not compacted", async () => {
  const server = new FakeServer();
  overwrite(server, "essay/title", "plain text");
  overwrite(server, "essay/appendix/1", "another document");
  const ann = await openEditor(server);
  await ann.type("abcdefg");
  assert.match(String(ann.errors), /^Error: essay\/title is not a Yjs update[^,]*$/);
  assert.deepEqual([readServer(server, "essay/title"), readServer(server, "essay/appendix/1")], [["plain text"], ["another document"]]);
});
