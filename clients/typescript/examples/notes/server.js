// @ts-check
// Starts a three-node cluster, and the backend of the notes page. The backend serves only the page and its tokens: the browser
// reads and writes notes directly in the cluster.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { parseArgs, promisify } from "node:util";
import { build } from "esbuild";

const here = fileURLToPath(new URL(".", import.meta.url));
const flags = parseFlags();
const port = Number(flags.port);
const dir = flags.dir ?? join(here, "data", flags.port);
const starling = process.env.STARLING ?? "starling";
const nodes = [1, 2, 3].map((i) => `http://127.0.0.1:${port + i}`);
const origins = [`http://localhost:${port}`, `http://127.0.0.1:${port}`];

/**
 * @param {string} message
 * @returns {never}
 */
function fail(message) {
  console.error(message);
  process.exit(1);
}

function parseFlags() {
  try {
    return parseArgs({ options: { port: { type: "string", default: "8700" }, dir: { type: "string" } } }).values;
  } catch (error) {
    return fail(`${/** @type {Error} */ (error).message}\nusage: npm run notes -- [--port PORT] [--dir DATA-DIRECTORY]`);
  }
}

/** Starts the cluster with authentication on, and returns the backend's own token. */
async function startCluster() {
  const settings = ["access=closed", "partitions=16", `cors-origins=${origins}`].map((setting) => `--set=${setting}`);
  const cluster = spawn(starling, ["dev", "--nodes=3", `--port-base=${port}`, `--dir=${dir}`, "-o", "json", ...settings], {
    stdio: ["ignore", "pipe", "inherit"],
  });
  cluster.on("error", ({ message }) => fail(`${message}: add the binary to PATH, or set STARLING to its path`));
  cluster.on("exit", (code) => process.exit(code ?? 1));
  for (const event of ["SIGINT", "SIGTERM", "exit"]) process.on(event, () => cluster.kill());

  let ready = 0;
  await new Promise((resolve) => {
    createInterface(cluster.stdout).on("line", (line) => JSON.parse(line).event === "ready" && ++ready === nodes.length && resolve(ready));
  });
  const connection = [`--endpoint=127.0.0.1:${port + 1}`, `--secret-file=${join(dir, "secret")}`];
  const { stdout } = await promisify(execFile)(starling, ["token", "create", "--role=write", "--bucket=notes", ...connection]);
  return stdout.trim();
}

/**
 * Returns a short-lived token for the keys of one notebook, from the first node that responds.
 * @param {string} notebook
 * @returns {Promise<string | undefined>}
 */
async function deriveToken(notebook) {
  for (const node of nodes) {
    const token = await fetch(`${node}/v1/tokens/derive`, {
      method: "POST",
      headers: { Authorization: `Bearer ${await backendToken}` },
      body: JSON.stringify({ role: "write", bucket: "notes", prefix: `${notebook}/`, ttl: "15m" }),
      signal: AbortSignal.timeout(5000),
    })
      .then(async (response) => (await response.json()).token)
      .catch(() => undefined);
    if (token) return token;
  }
}

const define = { "process.env.NODES": JSON.stringify(nodes.join()) };
const bundle = await build({ entryPoints: [join(here, "app.js")], bundle: true, format: "esm", write: false, define });
const files = new Map([
  ["/", { type: "text/html", body: await readFile(join(here, "index.html"), "utf8") }],
  ["/app.js", { type: "text/javascript", body: bundle.outputFiles[0].text }],
  ["/worker.js", { type: "text/javascript", body: await readFile(join(here, "worker.js"), "utf8") }],
]);

const server = createServer(async (request, response) => {
  const [path] = String(request.url).split("?");
  const file = files.get(path);
  if (file) return response.writeHead(200, { "Content-Type": `${file.type}; charset=utf-8` }).end(file.body);
  const notebook = /^\/token\/([\w-]{1,64})$/.exec(path)?.[1];
  if (!notebook) return response.writeHead(404).end("not found: a notebook's name has up to 64 letters, digits and hyphens");
  // A real backend checks here that the signed-in user may open this notebook.
  const token = await deriveToken(notebook);
  response.writeHead(token ? 200 : 503, { "Cache-Control": "no-store" }).end(token ?? "no node has issued a token");
});
await once(server.listen(port, "127.0.0.1"), "listening").catch(({ message }) => fail(`${message}: choose another port with --port`));
const backendToken = startCluster();
await backendToken;

console.log(`Open ${origins[0]} and ${origins[1]}. The browser stores their data separately, so they act as two devices.`);
console.log(`To kill a node, run: ${starling} dev --port-base ${port} kill n1`);
console.log(`Ctrl-C stops everything. The pages keep working, and synchronize when you run this again. The data is in ${dir}.`);
