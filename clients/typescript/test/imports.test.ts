import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { createContext, runInContext } from "node:vm";
import { build } from "esbuild";

// In a cycle, a constant can be used before its module has run, depending on which file a bundler loads first.
test("the source files import each other without cycles", () => {
  const done = new Set<string>();
  const visit = (file: string, path: string[]) => {
    assert.ok(!path.includes(file), `import cycle: ${[...path, file].join(" -> ")}`);
    if (done.has(file)) return;
    for (const [, name] of readFileSync(file, "utf8").matchAll(/from "(\.[^"]+)\.js";$/gm)) {
      visit(join(dirname(file), `${name}.ts`), [...path, file]);
    }
    done.add(file);
  };
  const files = readdirSync("src", { recursive: true, encoding: "utf8" }).filter((name) => name.endsWith(".ts"));
  assert.ok(files.length > 0);
  for (const name of files) visit(join("src", name), []);
});

test("a bundle for browsers needs nothing from Node", async () => {
  const { outputFiles } = await build({ entryPoints: ["src/index.ts"], bundle: true, write: false, globalName: "starling" });
  const fetch = async () => new Response("v", { headers: { "x-starling-context": "c" } });
  const web = { fetch, Headers, URL, TextEncoder, TextDecoder, AbortController, performance, setTimeout, clearTimeout };
  const read = 'new starling.Client("localhost:1", { discovery: false }).bucket("b").getOne("k")';
  assert.equal((await runInContext(outputFiles[0].text + read, createContext(web))).text(), "v");
});
