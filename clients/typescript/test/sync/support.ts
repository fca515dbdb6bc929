import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import type { Merge, Replica } from "../../src/sync/index.js";

export const run = promisify(execFile);

export function readTexts(replica: Replica, key: string): string[] {
  return replica.get(key).siblings.map((sibling) => sibling.text()).sort();
}

export const mergeWords: Merge = ({ mine, theirs }) =>
  mine && [...new Set([mine, ...theirs].flatMap((sibling) => sibling.text().split(" ")))].sort().join(" ");

/** Repeats check until its assertions pass. The time limit is long, because the machine may be overloaded. */
export async function eventually(check: () => unknown): Promise<void> {
  const deadline = Date.now() + 90_000;
  for (let delay = 1; ; delay = Math.min(delay * 2, 250)) {
    try {
      return void (await check());
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
    await setTimeout(delay);
  }
}

export type Example = Awaited<ReturnType<typeof startExample>>;

/** Starts the notes example, whose three nodes require tokens, on the first free ports from PORT_BASE + offset. */
export async function startExample(offset = 0) {
  const script = fileURLToPath(new URL("../../../examples/notes/server.js", import.meta.url));
  const base = Number(process.env.PORT_BASE ?? 24000);
  for (let port = base + offset; port < base + 50; port += 5) {
    const dir = await mkdtemp(join(tmpdir(), "starling-notes-"));
    const server = spawn(process.execPath, [script, `--port=${port}`, `--dir=${dir}/cluster`], { stdio: ["ignore", "pipe", "inherit"] });
    const exited = once(server, "exit").then(() => rm(dir, { recursive: true }));
    if (!(await Promise.race([once(server.stdout, "data"), exited]))) continue;
    const origin = `http://127.0.0.1:${port}`;
    return {
      dir,
      origin,
      nodes: [1, 2, 3].map((i) => `http://127.0.0.1:${port + i}`),
      fetchToken: async (notebook: string) => (await fetch(`${origin}/token/${notebook}`)).text(),
      killNode: (number: number) => run(process.env.STARLING ?? "starling", ["dev", `--port-base=${port}`, "kill", `n${number}`]),
      runCommand(...args: string[]) {
        const connection = [`--endpoint=127.0.0.1:${port + 2}`, `--secret-file=${dir}/cluster/secret`];
        return run(process.env.STARLING ?? "starling", [...args, ...connection]);
      },
      async stop() {
        server.kill();
        await exited;
      },
    };
  }
  throw new Error("the notes example did not start: see its output above");
}
