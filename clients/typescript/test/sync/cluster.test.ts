// Offline sync against three real nodes, with derived tokens. Set SYNC_HISTORIES to run more histories.

import assert from "node:assert/strict";
import { readdir } from "node:fs/promises";
import { join } from "node:path";
import { after, before, describe, test, type TestContext } from "node:test";
import { Client } from "../../src/index.js";
import { fileStore } from "../../src/sync/file.js";
import { EditError, memoryStore, openReplica, type ReplicaOptions } from "../../src/sync/index.js";
import { createRemote, type Remote } from "../../src/sync/remote.js";
import { unreachable } from "./fakes.js";
import { History, type Operator } from "./history.js";
import { eventually, type Example, mergeWords, readTexts, startExample } from "./support.js";

let example: Example;

function createClient(user: string, cluster = example): Client {
  return new Client(cluster.nodes, { token: () => cluster.fetchToken(user) });
}

// Returns a user's view of the cluster, and an operator whose restore moves that user to the spare cluster.
function createOperator(user: string, spare: Example): { server: Remote; operator: Operator } {
  const prefix = `${user}/`;
  const original = createRemote(createClient(user), "notes", prefix);
  const moved = new AbortController();
  const server: Remote = {
    ...original,
    async *watch(cursor, signal) {
      yield* original.watch(cursor, AbortSignal.any([signal, moved.signal]));
      throw unreachable;
    },
  };
  const repository = join(example.dir, user);
  const restore = ["backup", "restore", repository, "--bucket=notes", `--prefix=${prefix}`];
  async function backUp() {
    const { id } = JSON.parse((await example.runCommand("backup", "create", repository, "-o", "json")).stdout);
    return {
      rewind: () => example.runCommand(...restore, `--at=${id}`, "--rewind", "--writers-stopped", "--force"),
      async restore() {
        await spare.runCommand(...restore, `--at=${id}`);
        Object.assign(server, createRemote(createClient(user, spare), "notes", prefix));
        moved.abort();
      },
    };
  }
  return { server, operator: { backUp, forbidden: createRemote(createClient("other"), "notes", prefix) } };
}

async function openNotes(t: TestContext, user: string, options: Partial<ReplicaOptions> = {}) {
  const token = () => example.fetchToken(user);
  const replica = await openReplica({ url: example.nodes, bucket: "notes", prefix: `${user}/`, token, store: memoryStore(), ...options });
  t.after(() => replica.close());
  return replica;
}

describe("offline sync on a cluster", { timeout: 600_000 }, () => {
  before(async () => void (example = await startExample()));
  after(() => example.stop());

  test("one user's token cannot read, list, watch or write another's keys", async (t) => {
    await createClient("anna").bucket("notes").put("anna/diary", "private");
    const notes = createClient("ann").bucket("notes");
    await notes.put("ann/diary", "own");
    assert.equal((await notes.keys({ prefix: "ann/" }).next()).value, "ann/diary");
    await assert.rejects(notes.get("anna/diary"), { status: 403 });
    for (const prefix of ["", "ann", "anna/"]) {
      await assert.rejects(notes.keys({ prefix }).next(), { status: 403 });
      await assert.rejects(notes.feed({ prefix }).next(), { status: 403 });
    }
    const replica = await openNotes(t, "ann", { prefix: "anna/" });
    await Promise.all([replica.put("diary", "mine"), replica.add("new/", "mine")]);
    await assert.rejects(replica.flush(), EditError);
    assert.deepEqual(replica.status().problems.map(({ code }) => code), ["lacks_role", "lacks_role"]);
    await eventually(() => assert.equal(replica.status().error?.code, "lacks_role"));
    assert.deepEqual(readTexts(replica, "diary"), ["mine"]);
  });

  test("rule 10: a refused token is replaced, and invalid edits do not block others", async (t) => {
    let calls = 0;
    const replica = await openNotes(t, "limits", { token: () => (++calls < 4 ? `sd_outdated${calls}` : example.fetchToken("limits")) });
    const invalid = { huge: new Uint8Array(4.1 * 2 ** 20), ["k".repeat(3000)]: "x", meta: { data: "x", meta: { "a b": "c" } } };
    await Promise.all(Object.entries({ ...invalid, valid: "x" }).map(([key, value]) => replica.put(key, value)));
    await assert.rejects(replica.flush(), EditError);
    assert.deepEqual(replica.status().problems.map(({ key }) => key).sort(), Object.keys(invalid));
    assert.equal((await createClient("limits").bucket("notes").get("limits/valid")).siblings.length, 1);

    await replica.update("huge", () => "smaller");
    await replica.flush({ key: "huge" });
    await replica.discard("meta");
    assert.deepEqual([readTexts(replica, "meta"), replica.status().problems.length], [[], 1]);
  });

  test("rule 10: edits continue after a login page and another user's token, and signing out erases the file", async (t) => {
    let user = "";
    const folder = join(example.dir, "device");
    const token = () => (user ? example.fetchToken(user) : "<html>\n<h1>Sign in</h1>");
    const replica = await openNotes(t, "login", { token, store: fileStore(join(folder, "replica")) });
    await replica.put("k", "mine");
    await eventually(() => assert.equal(replica.status().error?.code, "token_unavailable"));
    user = "other";
    await assert.rejects(replica.flush(), EditError);
    await assert.rejects(replica.signOut(), /discardEdits/);
    user = "login";
    await eventually(() => assert.equal(replica.get("k").pending, false));
    await replica.signOut();
    assert.deepEqual([replica.list(), await readdir(folder)], [[], []]);
  });

  test("a value with a wrong content encoding arrives as it is stored", async (t) => {
    await createClient("gzip").bucket("notes").put("gzip/k", { data: "x".repeat(5000), contentEncoding: "gzip" });
    const replica = await openNotes(t, "gzip");
    await replica.waitUntilLive();
    assert.deepEqual(replica.get("k").siblings.map(({ data, contentEncoding }) => [data.length, contentEncoding]), [[5000, "gzip"]]);
  });

  test("any key and value arrives unchanged, although the writer's clock is wrong", async (t) => {
    const writer = await openNotes(t, "values", { now: () => Date.now() + 86_400_000 });
    const keys = ["", "..", "__proto__", "a b+c%20/?#", "größe 🐦"];
    const sizes = [0, 1, 4096, 4097, 500_000];
    const values = sizes.map((length) => Uint8Array.from({ length }, (_, i) => i * 7));
    const attributes = { contentType: "image/png", meta: { by: "Zoë" } };
    await Promise.all(keys.map((key, i) => writer.put(key, { data: values[i], ...attributes }, { ttl: 3_600_000 })));
    await writer.flush();
    const reader = await openNotes(t, "values");
    await reader.waitUntilLive();
    for (const replica of [writer, reader]) {
      const found = replica.list().map(({ key, siblings: [{ data, contentType, meta }] }) => ({ key, data, contentType, meta }));
      assert.deepEqual(found, keys.map((key, i) => ({ key, data: values[i], ...attributes })));
    }
  });

  test("rule 8: after a rejected cursor, deleted keys go and edits stay", async (t) => {
    const store = fileStore(join(example.dir, "replica"));
    const notes = createClient("reset").bucket("notes");
    const online = await openNotes(t, "reset", { store });
    await Promise.all([online.put("gone", "old"), online.put("list", "milk"), online.put("large", "x".repeat(5000))]);
    await Promise.all([online.flush(), online.waitUntilLive()]);
    await online.close();
    const offline = await openNotes(t, "reset", { store, fetch: () => Promise.reject(new Error("offline")) });
    await offline.update("list", () => "milk tea");
    await offline.close();
    await Promise.all([notes.delete("reset/gone"), notes.put("reset/list", "eggs milk")]);

    let rejections = 0;
    const replica = await openNotes(t, "reset", {
      store,
      merge: mergeWords,
      async fetch(url, init) {
        const response = await fetch(url.replace("since=", "since=x"), init);
        if (response.status === 400) rejections++;
        return response;
      },
    });
    await replica.flush();
    await replica.waitUntilLive();
    assert.ok(rejections > 0);
    assert.deepEqual(replica.list().map(({ key }) => key), ["large", "list"]);
    assert.deepEqual((await notes.get("reset/list")).siblings.map((sibling) => sibling.text()), ["eggs milk tea"]);
  });

  test("seeded histories with rewinds, restores and rejected edits lose no edit of a document", async (t) => {
    const spare = await startExample(25);
    t.after(() => spare.stop());
    const counts: Record<string, number> = {};
    for (let first = 1; first <= Number(process.env.SYNC_HISTORIES ?? 3); first += 3) {
      const histories = [first, first + 1, first + 2].map(async (seed) => {
        const { server, operator } = createOperator(`rollback${seed}`, spare);
        return new History(seed, server, counts, operator).run().then(() => [], (error) => `seed ${seed}: ${error.message}`);
      });
      assert.deepEqual((await Promise.all(histories)).flat(), []);
    }
    for (const name of ["rewinds", "restores", "rejections", "document edits"]) assert.ok(counts[name] > 0, name);
    t.diagnostic(JSON.stringify(counts));
  });

  test("seeded histories lose no edit, half of them with a dead node", async (t) => {
    const total = Number(process.env.SYNC_HISTORIES ?? 6);
    const counts = {};
    for (let first = 1, killed = false; first <= total; first += 3) {
      if (first > total / 2 && !killed) killed = Boolean(await example.killNode(1));
      const histories = [first, first + 1, first + 2].map(async (seed) => {
        const history = new History(seed, createRemote(createClient(`seed${seed}`), "notes", `seed${seed}/`), counts);
        return history.run().then(() => [], (error) => `seed ${seed}: ${error.message}`);
      });
      assert.deepEqual((await Promise.all(histories)).flat(), []);
    }
    t.diagnostic(JSON.stringify(counts));
  });
});
