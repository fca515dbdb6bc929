// The numbers refer to the rules in src/sync/DESIGN.md.

import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { type Conflict, EditError, memoryStore, openReplica } from "../../src/sync/index.js";
import { openDevice, overwrite, readServer, settle } from "./device.js";
import { FakeServer, unreachable } from "./fakes.js";
import { mergeWords, readTexts, run } from "./support.js";

// Returns a device that has read the key "k", and has then missed another client's change.
async function prepareConflict(theirs: string | undefined, options: Parameters<typeof openDevice>[1] = {}) {
  const server = new FakeServer();
  overwrite(server, "k", "old");
  const device = await openDevice(server, options);
  assert.deepEqual(readTexts(device, "k"), ["old"]);
  device.disconnect();
  overwrite(server, "k", theirs);
  return { server, device };
}

function describeConflict({ base, mine, theirs, maybeApplied }: Conflict) {
  return { base: base.map((s) => s.text()), mine: mine?.text(), theirs: theirs.map((s) => s.text()), maybeApplied };
}

test("1,000 seeded histories lose no edit and converge", async () => {
  // The test runner tracks every promise, so the histories are much faster in a process of their own.
  const { stdout } = await run(process.execPath, [fileURLToPath(new URL("histories.js", import.meta.url)), "1", "1000"]);
  const { counts, failure } = JSON.parse(stdout);
  assert.equal(failure, undefined);
  for (const name of ["edits", "deletes", "lost responses", "resets", "crashes", "conflicts"]) assert.ok(counts[name] > 1000, name);
});

test("rule 1: offline edits of a key become one write, which keeps the first base", async () => {
  let conflict: Conflict | undefined;
  const { server, device } = await prepareConflict("theirs", { merge: (c) => mergeWords((conflict = c)) });
  const saves = [device.put("k", "one"), device.update("k", ([value]) => `${value.text()} two`)];
  await Promise.all(saves);
  await device.reconnect();
  assert.deepEqual(describeConflict(conflict!), { base: ["old"], mine: "one two", theirs: ["theirs"], maybeApplied: false });
  assert.deepEqual(readServer(server, "k"), ["one theirs two"]);
  assert.equal(server.writeCount, 3);
});

test("rule 1: a value that has arrived but was not shown is not replaced", async () => {
  const { server, device } = await prepareConflict("theirs");
  await device.reconnect();
  await device.put("k", "mine");
  await device.flush();
  assert.deepEqual(readServer(server, "k"), ["mine", "theirs"]);
});

for (const deleted of [false, true]) {
  test(`rule 3: after a lost response, a value that was ${deleted ? "deleted reaches merge" : "stored is not sent again"}`, async () => {
    const server = new FakeServer();
    const conflicts: unknown[] = [];
    const device = await openDevice(server, {
      merge: (conflict) => (conflicts.push(describeConflict(conflict)), null),
      write([write]) {
        server.apply(write);
        if (deleted) overwrite(server, "k");
        throw unreachable;
      },
    });
    await device.put("k", "mine");
    await device.reconnect();
    await device.flush();
    assert.deepEqual(conflicts, deleted ? [{ base: [], mine: "mine", theirs: [], maybeApplied: true }] : []);
    assert.equal(server.writeCount, deleted ? 2 : 1);
  });
}

test("rule 5: siblings stay on the server, and are merged only for display", async () => {
  const { server, device } = await prepareConflict("theirs");
  const merging = await openDevice(server, { merge: mergeWords });
  await device.put("k", "mine");
  await device.reconnect();
  assert.deepEqual(readTexts(device, "k"), ["mine", "theirs"]);
  assert.deepEqual(readTexts(merging, "k"), ["mine theirs"]);
  await settle();
  assert.deepEqual(readServer(server, "k"), ["mine", "theirs"]);
  await merging.put("k", "resolved");
  await settle();
  assert.deepEqual(readTexts(device, "k"), ["resolved"]);
});

test("rule 5: a merge function that throws leaves siblings", async () => {
  const errors: unknown[] = [];
  const { server, device } = await prepareConflict("theirs", { merge: ({ mine }) => mine?.json<string>(), onError: (e) => errors.push(e) });
  await device.put("k", "mine");
  await device.reconnect();
  assert.deepEqual(readServer(server, "k"), ["mine", "theirs"]);
  assert.ok(errors[0] instanceof SyntaxError);
});

test("rule 5: a conflicting delete is dropped, and reported in every tab", async () => {
  const { server, device } = await prepareConflict("theirs");
  await device.delete("k");
  assert.deepEqual(device.list(), []);
  await device.reconnect();
  await assert.rejects(device.flush(), EditError);
  const tab = await openDevice(server, { profile: device.profile });
  assert.equal(tab.get("k").problem?.code, "delete_conflict");
  assert.deepEqual(readTexts(tab, "k"), ["theirs"]);
  await tab.delete("k");
  await tab.flush();
  assert.deepEqual(readServer(server, "k"), []);
});

test("rule 5: an edit survives a concurrent delete", async () => {
  const { server, device } = await prepareConflict(undefined);
  await device.put("k", "mine");
  await device.reconnect();
  assert.deepEqual(readServer(server, "k"), ["mine"]);
});

test("rule 7: expired values are hidden while offline", async () => {
  const server = new FakeServer();
  const device = await openDevice(server);
  await device.put("k", "here", { ttl: 5000 });
  await settle();
  device.disconnect();
  server.time = 4999;
  assert.equal(device.list().length, 1);
  server.time = 5000;
  assert.deepEqual(device.list(), []);
});

test("rule 7: a large value is downloaded only if it has changed, even if its writer copied the label", async (t) => {
  const server = new FakeServer();
  const reads = t.mock.method(server, "read").mock;
  const device = await openDevice(server);
  await device.put("k", "a".repeat(5000));
  await settle();
  assert.equal(reads.callCount(), 1);
  overwrite(server, "k", "b".repeat(5000), server.get("k").values[0].label);
  await settle();
  assert.deepEqual(readTexts(device, "k"), ["b".repeat(5000)]);
});

test("rule 8: a reset keeps old data until the feed has caught up, even across a restart", async () => {
  const { server, device } = await prepareConflict(undefined);
  const { profile } = device;
  overwrite(server, "other", "new");
  await device.put("draft", "mine");
  await device.close();

  const interrupted = await openDevice(server, {
    profile,
    read: () => Promise.reject(unreachable),
    async *watch(_cursor, signal) {
      yield { ...(await server.watch(undefined, signal).next()).value, reset: true };
      throw unreachable;
    },
  });
  assert.deepEqual(interrupted.list().map((entry) => entry.key), ["draft", "k", "other"]);
  await interrupted.close();

  const resumed = await openDevice(server, { profile });
  assert.deepEqual(resumed.list().map((entry) => entry.key), ["draft", "other"]);
  assert.deepEqual([readServer(server, "draft"), readServer(server, "k")], [["mine"], []]);
});

test("rule 9: one tab synchronizes for all, and the next takes over", async () => {
  const server = new FakeServer();
  const first = await openDevice(server);
  const second = await openDevice(server, { profile: first.profile });
  assert.deepEqual([first.status().leader, second.status().leader, second.status().state], [true, false, "live"]);
  await Promise.all([first.put("k", "first"), second.put("k", "second")]);
  await second.flush();
  assert.deepEqual(readServer(server, "k"), ["first", "second"]);

  first.disconnect();
  await first.put("left", "behind");
  await first.close();
  await settle();
  assert.deepEqual(readServer(server, "left"), ["behind"]);
});

for (const status of [403, 413, 503]) {
  test(`rule 10: after status ${status}, the edit is kept and other keys continue`, async () => {
    const server = new FakeServer();
    const error = { status, code: "refused", message: "not now", outcome: "not_applied" as const };
    const device = await openDevice(server, {
      async *write(writes) {
        yield new Map(writes.map((write) => [write.key, write.key === "bad" ? { error } : server.apply(write)]));
      },
    });
    await device.put("bad", "kept");
    await settle();
    await device.put("good", "sent");
    await device.flush({ key: "good" });
    assert.deepEqual(device.status().problems, status === 503 ? [] : [{ key: "bad", code: "refused", message: "not now" }]);
    assert.deepEqual(readTexts(device, "bad"), ["kept"]);
    await device.close();
    // The edit was certainly not applied, so it must not reach this merge function.
    await openDevice(server, { profile: device.profile, merge: () => null });
    assert.deepEqual([readServer(server, "bad"), readServer(server, "good")], [["kept"], ["sent"]]);
  });
}

test("a delete without a read removes the device's values, unless the key was shown as missing", async () => {
  const server = new FakeServer();
  const device = await openDevice(server);
  device.get("shown");
  for (const key of ["shown", "unread"]) overwrite(server, key, "value");
  await settle();
  for (const key of ["shown", "unread"]) await device.delete(key);
  await assert.rejects(device.flush(), EditError);
  assert.deepEqual([readServer(server, "shown"), readServer(server, "unread")], [["value"], []]);
});

test("rule 9: a leader that has been replaced cannot store its response", async () => {
  const server = new FakeServer(0);
  overwrite(server, "k", "old");
  const responses: (() => void)[] = [];
  const { profile } = await openDevice(server, {
    read: (keys) => server.read(keys).then((results) => new Promise((resolve) => responses.push(() => resolve(results)))),
  });
  profile.data.feed = { ...profile.data.feed!, leader: "another tab" };
  responses[0]();
  await settle();
  assert.deepEqual(profile.data.rows.get("k")?.remote, []);
});

test("rule 13: large values are downloaded one at a time, and a new edit overtakes them", async () => {
  const server = new FakeServer();
  const rounds: string[][] = [];
  let online = false;
  for (let i = 0; i < 6; i++) overwrite(server, `photo${i}`, "x".repeat(600_000));
  const device = await openDevice(server, {
    async read(keys) {
      if (!online) throw unreachable;
      if (rounds.push(keys) === 2) await device.put("note", "urgent");
      return server.read(keys);
    },
  });
  online = true;
  await device.reconnect();
  assert.deepEqual([rounds.map((keys) => keys.length), rounds[2][0]], [[1, 1, 2, 1, 1, 1], "note"]);
});

for (const breaksResponse of [false, true]) {
  test(`rule 13: a value that ${breaksResponse ? "breaks its response" : "cannot be read"} does not block other keys`, async () => {
    const server = new FakeServer(0);
    for (const key of ["bad", "good"]) overwrite(server, key, "value");
    let damaged = true;
    const device = await openDevice(server, {
      async read(keys) {
        const results = await server.read(keys);
        if (!damaged || !keys.includes("bad")) return results;
        if (breaksResponse) throw unreachable;
        return results.set("bad", { values: [], error: { status: 500, code: "internal", message: "damaged" } });
      },
    });
    await device.put("edit", "a longer value");
    for (let i = 0; i < 4; i++) await device.reconnect();
    await device.flush();
    assert.deepEqual(readTexts(device, "good"), ["value"]);
    if (!breaksResponse) {
      await device.waitUntilLive();
      assert.deepEqual([device.status().error, device.get("bad").problem?.code], [undefined, "internal"]);
    }
    damaged = false;
    await device.reconnect();
    assert.deepEqual([readTexts(device, "bad"), device.status().problems], [["value"], []]);
  });
}

test("resync in any tab finds a loss that the change feed has not reported", async () => {
  const server = new FakeServer();
  const { profile } = await openDevice(server);
  profile.data.rows.set("lost", { remote: [{ data: new Uint8Array(1), meta: {} }], edits: [], reportedIn: 1 });
  const tab = await openDevice(server, { profile });
  await tab.resync();
  await tab.waitUntilLive();
  assert.deepEqual(tab.list(), []);
});

test("deleted keys leave the store after the next connection", async () => {
  const server = new FakeServer();
  overwrite(server, "k", "old");
  const device = await openDevice(server);
  await device.delete("k", { replaces: { ...device.get("k") } });
  await settle();
  await device.close();
  await openDevice(server, { profile: device.profile });
  assert.equal(device.profile.data.rows.size, 0);
});

test("flush ends when it is aborted or the replica closes", async () => {
  const { device } = await prepareConflict("theirs");
  await device.put("k", "mine");
  const abort = new AbortController();
  await Promise.all([assert.rejects(device.flush(abort), { name: "AbortError" }), abort.abort()]);
  await Promise.all([assert.rejects(device.flush(), /closed/), device.close()]);
  await assert.rejects(device.put("k", "late"), /closed/);
});

test("invalid arguments get errors that name the remedy", async () => {
  const device = await openDevice(new FakeServer());
  await assert.rejects(device.put("k", { title: "x" } as never), /json\(object\)/);
  await assert.rejects(device.update("k", (async () => "x") as never), /promise/);
  await assert.rejects(device.put("k", "x", { ttl: 30 }), /milliseconds/);
  await assert.rejects(device.put("k", "x", { replaces: device.get("other") }), /entry for "k"/);
  await assert.rejects(device.put("k", { data: "x", meta: { Edit: "1" } }), /reserved/);
  await assert.rejects(openReplica({ url: "http://localhost", bucket: "notes", fetch: () => assert.fail() }), /fileStore/);
  assert.deepEqual(device.list(), []);
});

test("a document with a field named data is refused", async () => {
  const event = { id: 7, data: "text" };
  await assert.rejects((await openDevice(new FakeServer())).put("k", event), /"id" would be lost/);
});

test("an update keeps the TTL of a pending edit and of an uploaded value, unless it sets one", async () => {
  const server = new FakeServer();
  const device = await openDevice(server);
  const updateAndReadExpiry = async (options = {}) => {
    await device.update("k", ([value]) => `${value.text()}+`, options);
    await device.reconnect();
    await device.flush();
    return server.get("k").values.map(({ expires }) => expires);
  };
  const start = server.time;
  device.disconnect();
  await device.put("k", "v", { ttl: 5000 });
  assert.deepEqual(await updateAndReadExpiry(), [start + 5000]);
  server.time += 2000;
  assert.deepEqual(await updateAndReadExpiry(), [start + 5000]);
  assert.deepEqual(await updateAndReadExpiry({ ttl: 9000 }), [start + 11_000]);
  await device.put("k", "v");
  assert.deepEqual(await updateAndReadExpiry(), [undefined]);
});

test("signing out is refused while edits are pending, unless they may be discarded", async () => {
  const fetch = () => Promise.reject(new TypeError("offline"));
  const replica = await openReplica({ url: "localhost:1", bucket: "b", store: memoryStore(), fetch });
  await replica.put("saved", "v");
  const saving = replica.put("saving", "v");
  await assert.rejects(replica.signOut(), (error) => error instanceof EditError && error.problems.length === 2);
  await saving;
  assert.equal(replica.list().length, 2);
  await replica.signOut({ discardEdits: true });
  assert.deepEqual([replica.list(), replica.status().error?.code], [[], "signed_out"]);
});
