// Checks that the seeded histories can fail. It removes one rule at a time from a copy of the compiled code, and prints the first
// history that notices. After npm test, run: node build/test/sync/mutants.js [HISTORIES]

import assert from "node:assert/strict";
import { cp, mkdtemp, readFile, rm, symlink, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { run } from "./support.js";

const mutants = [
  ["1: a second edit forgets the base", "outbox", "[...inherited, ...newlySeen]", "newlySeen"],
  ["1: an edit replaces pending edits that it has not seen", "outbox", "!other.value || includesValue(edit.base, other.value)", "true"],
  ["2: an upload does not compare with the base", "outbox", "theirs.length === 0 && !maybeDeleted", "true"],
  ["3: unacknowledged uploads are forgotten", "outbox", " && !includesValue(edit.sent, value)", ""],
  ["3: a merged value is not saved before its upload", "outbox", "replaceEdit(row, old, edit)", "(old.id === edit.id ? $& : row)"],
  ["4: an acknowledgment clears a newer edit", "outbox", "edit.id !== id", "edit.upload !== upload.edit.upload"],
  ["5: a conflicting edit is written with a context", "outbox", "edit, edit, theirs.length === 0", "edit, edit, true"],
  ["5: a conflicting delete is applied", "outbox", "if (!edit.value)", "$& return labelUpload(row, edit, edit, true); $&"],
  ["6: events are always trusted", "inbox", "row.aheadOfFeed && ", "false && "],
  ["6: a delete event restores trust", "inbox", "event.length > 0 &&", ""],
  ["6: events do not wait for a round", "synchronizer", "#mutex = new Mutex()", "#mutex = { run: (task) => task() }"],
  ["7: cursors are saved first", "synchronizer", "const keys = new Set(", "await this.#update([], null, { ...page, resets, listing });$&"],
  ["7: omitted values are not downloaded", "inbox", "if (!data)", "$& return row; $&"],
  ["8: a reset clears the outbox", "synchronizer", "applyEvent(row, [], undefined)", "{ ...$&, edits: [] }"],
  ["8: a reset removes no keys", "synchronizer", "row.reportedIn !== resets", "false"],
  ["8: a reset removes keys that were just written", "synchronizer", "applyEvent(row, [], undefined)", "{ ...row, remote: [] }"],
  ["8: a rejected cursor is not a reset", "synchronizer", "page.reset || startsOver", "page.reset"],
  ["9: every tab synchronizes", "replica", "config.store.runAsLeader", "((_, task) => task())"],
  ["9: other tabs are not notified", "replica", "reload(message.keys)", "reload([])"],
  ["10: a rejected edit is dropped", "synchronizer", "rejectEdit(row, upload.edit.id, error)", "{ ...row, edits: [] }"],
  ["11: removed updates are forgotten", "retention", "row.retained ? retainValues", "false ? retainValues"],
  ["11: a repair uploads nothing", "yjs", "this.#addUpdates(missing)", "0"],
  ["11: a repair ignores deletions", "updates", "subtractRanges(contents.deleted, stored.deleted)", "[]"],
  ["12: a rejected update is discarded", "yjs", "findMissing(updates, uploaded)", "undefined"],
];

const count = process.argv[2] ?? "1000";
const copy = await mkdtemp(join(tmpdir(), "starling-mutants-"));
try {
  await cp(new URL("../..", import.meta.url), copy, { recursive: true });
  await writeFile(join(copy, "package.json"), '{"type": "module"}');
  await symlink(new URL("../../../node_modules", import.meta.url), join(copy, "node_modules"));
  for (const [name, file, original, replacement] of mutants) {
    const path = join(copy, `src/sync/${file}.js`);
    const source = await readFile(path, "utf8");
    assert.equal(source.split(original).length, 2, `${file}.js must contain this text once: ${original}`);
    await writeFile(path, source.replace(original, replacement));
    const { stdout } = await run(process.execPath, [join(copy, "test/sync/histories.js"), "1", count]);
    await writeFile(path, source);
    const { failure } = JSON.parse(stdout);
    console.log(`rule ${name}\n    ${failure?.split("\n")[0] ?? "NOT CAUGHT"}`);
    if (!failure) process.exitCode = 1;
  }
} finally {
  await rm(copy, { recursive: true });
}
