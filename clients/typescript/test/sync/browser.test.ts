// Drives the notes example in Chromium, which must be in PATH or named by CHROMIUM. Set SCREENSHOTS to a folder to keep pictures.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { build } from "esbuild";
import { type BrowserContext, chromium, type Page } from "playwright-core";
import type { Replica } from "../../src/sync/index.js";
import { eventually, startExample } from "./support.js";

// The globals of the test page.
declare const replica: Replica;
declare function openNotebook(name: string): Promise<Replica>;

function findChromium(): string {
  const candidates = String(process.env.PATH).split(delimiter).map((dir) => join(dir, "chromium"));
  return process.env.CHROMIUM ?? candidates.find(existsSync) ?? assert.fail("Chromium is missing: install it, or set CHROMIUM to its path");
}

async function takeScreenshot(page: Page, name: string): Promise<void> {
  if (process.env.SCREENSHOTS) await page.screenshot({ path: join(process.env.SCREENSHOTS, `${name}.png`) });
}

async function appendLine(page: Page, line: string): Promise<void> {
  await page.press("#text", "Control+End");
  await page.keyboard.insertText(`${line}\n`);
}

function awaitLines(page: Page, ...lines: string[]): Promise<void> {
  return eventually(async () => assert.deepEqual((await page.inputValue("#text")).trim().split("\n").sort(), lines.sort()));
}

function awaitTexts(page: Page, selector: string, ...texts: string[]): Promise<void> {
  return eventually(async () => assert.deepEqual((await page.locator(selector).allTextContents()).sort(), texts.sort()));
}

test("two profiles and a second tab edit offline, reload, reconnect while a node is dead, and converge", async (t) => {
  const executablePath = findChromium();
  const example = await startExample();
  t.after(() => example.stop());
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
  t.after(() => browser.close());

  const errors: Error[] = [];
  const streams = new Map<Page, string>();
  async function openTab(profile: BrowserContext): Promise<Page> {
    const page = await profile.newPage();
    page.setDefaultTimeout(90_000);
    page.on("pageerror", (error) => errors.push(error));
    page.on("dialog", (dialog) => dialog.accept());
    page.on("request", (request) => request.url().includes("/watch/") && streams.set(page, new URL(request.url()).origin));
    await page.goto(example.origin);
    await page.evaluate(() => navigator.serviceWorker.ready.then(() => {}));
    await awaitTexts(page, "#status", "Up to date");
    return page;
  }
  // Each context has its own storage, locks and network state.
  const laptop = await browser.newContext({ viewport: { width: 1000, height: 560 } });
  const phone = await browser.newContext({ viewport: { width: 390, height: 700 }, colorScheme: "dark" });
  const pages = [await openTab(laptop), await openTab(laptop), await openTab(phone)];
  const [first, second, other] = pages;
  await takeScreenshot(first, "empty");

  await second.click("#add");
  await second.fill("#title", "Trip");
  await appendLine(second, "Book the train");
  for (const page of pages) await Promise.all([awaitLines(page, "Book the train"), awaitTexts(page, "#list a", "Trip")]);
  await awaitTexts(first, "#status", "Up to date");
  assert.deepEqual(pages.map((page) => streams.has(page)), [true, false, true], "only one tab of a profile may stream");

  for (const profile of [laptop, phone]) await profile.setOffline(true);
  await example.killNode(example.nodes.indexOf(streams.get(first)!) + 1);
  await Promise.all([appendLine(first, "Pack the tent"), appendLine(second, "Buy a map"), appendLine(other, "Charge the camera")]);
  await second.fill("#title", "Trip to the Alps");
  await other.fill("#title", "Hiking weekend");
  await awaitTexts(first, "#list a", "Trip to the Alps");
  await awaitLines(second, "Book the train", "Pack the tent", "Buy a map");
  // The new note opens only once it is saved, and so are the edits before it.
  await other.click("#add");
  await awaitLines(other, "");
  await other.click("#list a >> text=Hiking weekend");

  for (const page of pages) await page.reload();
  for (const page of pages) await awaitTexts(page, "#status", "Offline, changes kept on this device");
  for (const page of [first, second]) await awaitLines(page, "Book the train", "Pack the tent", "Buy a map");
  await awaitLines(other, "Book the train", "Charge the camera");
  await takeScreenshot(first, "offline");

  streams.clear();
  for (const profile of [laptop, phone]) await profile.setOffline(false);
  for (const page of pages) {
    await awaitLines(page, "Book the train", "Pack the tent", "Buy a map", "Charge the camera");
    await awaitTexts(page, "#choices button", "Hiking weekend", "Trip to the Alps");
    await awaitTexts(page, "#status", "Up to date");
    assert.equal(await page.inputValue("#text"), await first.inputValue("#text"));
  }
  await takeScreenshot(first, "conflict");
  await takeScreenshot(other, "conflict-phone");

  const [leader, follower] = streams.has(first) ? [first, second] : [second, first];
  assert.ok(!streams.has(follower));
  await leader.close();
  await follower.click("#choices >> text=Trip to the Alps");
  await awaitTexts(other, "#list a", "Trip to the Alps", "Untitled");
  // The rename wrote two keys, and a removal that has seen only one of them would lose to it.
  await awaitTexts(follower, "#status", "Up to date");
  await other.reload();
  await awaitTexts(other, "#status", "Up to date");
  await other.click("#remove");
  await awaitTexts(follower, "#list a", "Untitled");

  // An edit that the removing device has not seen brings the note back. The reload ends the open stream.
  await phone.setOffline(true);
  await other.reload();
  await appendLine(other, "Still needed");
  await follower.click("#remove");
  await awaitTexts(follower, "#list a");
  await awaitTexts(follower, "#status", "Up to date");
  await phone.setOffline(false);
  await awaitTexts(follower, "#list a", "Untitled");
  for (const page of [follower, other]) await awaitLines(page, "Still needed");
  assert.deepEqual(errors, []);
});

test("sync recovers from the browser's limits and failures", { timeout: 300_000 }, async (t) => {
  const example = await startExample();
  t.after(() => example.stop());
  const browser = await chromium.launch({ executablePath: findChromium(), args: ["--disable-gpu", "--disable-quic"] });
  t.after(() => browser.close());
  const contents = `import { openReplica } from "../../src/sync/index.js";
    globalThis.openNotebook = async (name) => {
      const token = async () => (await fetch("/token/" + name)).text();
      globalThis.replica = await openReplica({ url: "${example.nodes[0]}", bucket: "notes", prefix: name + "/", token });
      return replica.waitUntilLive().then(() => replica);
    };`;
  const bundle = await build({ stdin: { contents, resolveDir: fileURLToPath(new URL(".", import.meta.url)) }, bundle: true, write: false });
  async function openTab(profile: BrowserContext): Promise<Page> {
    const page = await profile.newPage();
    await page.goto(`${example.origin}/worker.js`); // Any document of the origin will do.
    await page.evaluate(bundle.outputFiles[0].text);
    await page.evaluate(async () => void (await openNotebook("ann")));
    return page;
  }
  const upload = (page: Page, key: string) => page.evaluate((name) => replica.put(name, "v").then(() => replica.flush()), key);
  const awaitKey = (page: Page, key: string) => page.waitForFunction((name) => replica.get(name).siblings.length, key, { polling: 100 });
  const laptop = await browser.newContext();
  const [first, second, phone] = [await openTab(laptop), await openTab(laptop), await openTab(await browser.newContext())];
  const tools = await laptop.newCDPSession(first);

  await t.test("a seventh replica at one address uploads and downloads", async () => {
    await phone.evaluate(async () => {
      await replica.close();
      for (const name of [..."123456", "ann"]) await openNotebook(name);
    });
    await Promise.all([upload(phone, "up"), upload(first, "down"), awaitKey(phone, "down")]);
  });

  await t.test("a tab takes over from a suspended leader, which then follows it", async () => {
    await tools.send("Debugger.enable");
    // A tab that is suspended within a transaction would block the store.
    const suspended = first.evaluate("replica.retry().then(() => { debugger })");
    await new Promise((resolve) => tools.once("Debugger.paused", resolve));
    await upload(second, "active");
    await Promise.all([tools.send("Debugger.resume"), suspended]);
    await upload(first, "resumed");
    assert.deepEqual(await Promise.all([first, second].map((page) => page.evaluate(() => replica.status().leader))), [false, true]);
  });

  await t.test("a pending edit survives the loss of the database", async () => {
    await laptop.setOffline(true);
    await first.evaluate(async () => void (await replica.put("pending", "v")));
    await awaitKey(second, "pending");
    await tools.send("Storage.clearDataForOrigin", { origin: example.origin, storageTypes: "indexeddb" });
    await laptop.setOffline(false);
    await Promise.all([upload(first, "later"), awaitKey(phone, "pending")]);
  });

  await t.test("signing out erases the replica in all tabs", async () => {
    await first.evaluate(() => replica.signOut());
    await second.waitForFunction(() => replica.status().error?.code === "signed_out", undefined, { polling: 100 });
    await assert.rejects(upload(second, "late"), /closed/);
    assert.deepEqual(await second.evaluate(async () => [replica.list(), await indexedDB.databases()]), [[], []]);
  });
});
