import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";
import * as Y from "yjs";
import { listDocumentsToRepair, StarlingProvider } from "../../src/sync/yjs.js";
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
  let flushed = false;
  void bob.device.flush().then(() => (flushed = true));
  while (!flushed) await bob.device.reconnect();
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

for (const rollback of ["rewind", "restore"] as const) {
  test(`rule 11: another device's updates return after a ${rollback} while the document was closed`, async () => {
    const server = new FakeServer();
    const [ann, bob] = [await openEditor(server), await openEditor(server)];
    await ann.type("ab");
    const backup = await server.backUp();
    await ann.type("c");
    ann.provider.doc.getText().delete(0, 1);
    await settle();
    await Promise.all([ann.device.close(), bob.provider.destroy()]);
    await backup[rollback]();
    await bob.device.reconnect();
    assert.deepEqual(listDocumentsToRepair(bob.device), ["essay"]);
    await bob.device.close();

    const reopened = await openEditor(server, { profile: bob.device.profile });
    assert.deepEqual([reopened.read(), reopened.device.status().pending], ["bc", 1]);
    await reopened.device.flush();
    assert.deepEqual([(await openEditor(server)).read(), listDocumentsToRepair(reopened.device)], ["bc", []]);
  });
}

test("rule 11: a compaction causes no upload on other devices", async () => {
  const server = new FakeServer();
  const [ann, reader] = [await openEditor(server), await openEditor(server)];
  await ann.type("abcdefg");
  const { writeCount } = server;
  await reader.device.flush();
  assert.deepEqual([server.writeCount, listDocumentsToRepair(reader.device)], [writeCount, []]);
});

test("rule 11: keys that this device deletes return only if it edits the document again", async () => {
  const server = new FakeServer();
  const ann = await openEditor(server);
  await ann.type("ab");
  for (const { key } of ann.device.list()) await ann.device.delete(key);
  await ann.device.flush();
  assert.equal((await openEditor(server)).read(), "");
  await ann.type("c");
  assert.equal((await openEditor(server)).read(), "abc");
});

function openLimitedEditor(server: FakeServer, limit: number, onRejection = () => {}) {
  const reject = () => (onRejection(), { error: { status: 413, code: "too_large", message: "too large" } });
  return openEditor(server, {
    async *write(writes) {
      yield new Map(writes.map((write) => [write.key, (write.value?.data.length ?? 0) > limit ? reject() : server.apply(write)]));
    },
  });
}

test("rule 12: batches, backlogs and compactions stay small", async () => {
  const server = new FakeServer();
  let rejections = 0;
  const ann = await openLimitedEditor(server, 300_000, () => rejections++);
  ann.device.disconnect();
  for (let i = 0; i < 5; i++) ann.provider.doc.getArray("pictures").push([new Uint8Array(200_000)]);
  ann.provider.doc.getText().insert(0, "long ".repeat(100_000));
  await ann.type("abcdefg");
  await ann.device.reconnect();
  await ann.type("hijklmn");
  const late = await openEditor(server);
  assert.deepEqual([late.read() === ann.read(), late.provider.doc.getArray("pictures").length, rejections], [true, 5, 0]);
});

test("rule 12: a rejected update is split, and an element that cannot be split is reported until it is deleted", async () => {
  const server = new FakeServer();
  const ann = await openLimitedEditor(server, 1000);
  ann.provider.doc.getText().insert(0, "x🐦🐦".repeat(701));
  await ann.device.flush();
  assert.equal((await openEditor(server)).read(), ann.read());
  ann.provider.doc.getMap("files").set("photo", new Uint8Array(2000));
  await ann.type("!");
  await assert.rejects(ann.device.flush(), /too large/);
  ann.provider.doc.getMap("files").delete("photo");
  await ann.device.flush();
  assert.equal((await openEditor(server)).read(), ann.read());
});

test("rule 11: discard keeps an update that later edits depend on, even in a closed document", async () => {
  const server = new FakeServer();
  const { device, provider, type, errors } = await openLimitedEditor(server, 1000);
  provider.doc.getMap("files").set("photo", new Uint8Array(2000));
  await type("ab");
  await device.discard(device.status().problems[0].key);
  assert.match(String(errors), /delete the large element/);
  await assert.rejects(device.flush(), /too large/);

  await provider.destroy();
  await device.discard(device.status().problems[0].key);
  assert.deepEqual(listDocumentsToRepair(device), ["essay"]);
  const { doc } = new StarlingProvider(device, "essay", new Y.Doc());
  await assert.rejects(device.flush(), /too large/);
  doc.getMap("files").delete("photo");
  await device.flush();
  assert.equal((await openEditor(server)).read(), "ab");
});

test("rule 11: the latest update can be discarded, and returns only with another edit", async () => {
  const { device, provider, type } = await openLimitedEditor(new FakeServer(), 1000);
  await type("a");
  provider.doc.getMap("files").set("photo", new Uint8Array(2000));
  await settle();
  await device.discard(device.status().problems[0].key);
  await device.flush();
  assert.deepEqual([device.list().length, listDocumentsToRepair(device)], [1, []]);
  await type("b");
  await assert.rejects(device.flush(), /too large/);
});

test("rule 11: a withdrawn update returns if a later one depends on it", async () => {
  const server = new FakeServer();
  const { device, type } = await openEditor(server);
  device.disconnect();
  await type("ab");
  const keys = device.list().map(({ key }) => key);
  await type("c");
  await device.withdraw(keys);
  await device.reconnect();
  await device.flush();
  assert.equal((await openEditor(server)).read(), "abc");
});

for (const caller of ["the leader", "another tab", "a tab that takes over", "a tab that has closed the document"]) {
  test(`rule 14: flush in ${caller} finds a loss that a stalled stream has not reported`, async () => {
    const server = new FakeServer();
    const leader = await openEditor(server, {
      async *watch(cursor, signal) {
        let stalled = false;
        for await (const page of server.watch(cursor, signal)) {
          if (!stalled) yield page;
          stalled ||= page.synced;
        }
      },
    });
    const { device, provider, type } = caller === "the leader" ? leader : await openEditor(server, { profile: leader.device.profile });
    await type("a");
    overwrite(server, device.list()[0].key);
    await type("b");
    if (caller.includes("closed")) await provider.destroy();
    await Promise.all([device.flush(), caller.includes("takes over") && leader.device.close()]);
    if (caller.includes("closed")) assert.deepEqual(listDocumentsToRepair(device), ["essay"]);
    else assert.equal((await openEditor(server)).read(), "ab");
  });
}

test("rule 14: flush waits for a failed feed that has not reported an earlier upload", async () => {
  const { device, type } = await openEditor(new FakeServer(), {
    watch() {
      throw unreachable;
    },
  });
  await type("a");
  await Promise.all([assert.rejects(device.flush(), /closed/), settle().then(() => device.close())]);
});

for (const method of ["flush", "close"] as const) {
  test(`${method} includes the changes that wait for the next batch`, async () => {
    const server = new FakeServer();
    const { provider, device } = await openEditor(server);
    for (const letter of "ba") provider.doc.getText().insert(0, letter);
    assert.equal(device.status().unsaved, true);
    await device[method]();
    assert.equal(device.status().unsaved, false);
    if (method === "flush") assert.equal(server.writeCount, 2);
    assert.equal((await openEditor(server, { profile: device.profile })).read(), "ab");
  });
}

test("a document from a second copy of Yjs is refused", async (t) => {
  t.mock.method(console, "error", () => {});
  const { Doc } = createRequire(import.meta.url)("yjs");
  await assert.rejects(openEditor(new FakeServer(), {}, new Doc()), /import instead of require/);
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
