// Devices on a FakeServer, for tests that control each step.

import assert from "node:assert/strict";
import { setImmediate } from "node:timers/promises";
import type { Remote } from "../../src/sync/remote.js";
import { Replica } from "../../src/sync/replica.js";
import type { Merge } from "../../src/sync/values.js";
import { FakeProfile, type FakeServer, unreachable } from "./fakes.js";

/** Lets the devices do everything that needs no timer. */
export async function settle(): Promise<void> {
  for (let i = 0; i < 20; i++) await setImmediate();
}

/** Replaces or deletes a key as a client without offline sync does. */
export function overwrite(server: FakeServer, key: string, text?: string, label?: string): void {
  const value = text === undefined ? undefined : { data: new TextEncoder().encode(text), meta: {}, label };
  server.apply({ key, value, context: server.get(key).context });
}

export function readServer(server: FakeServer, key: string): string[] {
  return server.get(key).values.map(({ data }) => new TextDecoder().decode(data)).sort();
}

interface Options extends Partial<Remote> {
  profile?: FakeProfile;
  merge?: Merge;
  onError?(error: unknown): void;
  beforeCommit?(): Promise<void>;
}

/** Opens a replica whose timers never fire. The options can replace methods of the server. */
export async function openDevice(server: FakeServer, options: Options = {}) {
  const { profile = new FakeProfile(), merge, onError = assert.ifError, beforeCommit } = options;
  let online = true;
  const route = (method: keyof Remote): Remote => {
    if (!online) throw unreachable;
    return options[method] ? (options as Remote) : server;
  };
  const remote: Remote = {
    now: server.now,
    read: (keys, signal) => route("read").read(keys, signal),
    write: (writes, signal) => route("write").write(writes, signal),
    async *watch(cursor, signal) {
      for await (const page of route("watch").watch(cursor, signal)) {
        if (!online) throw unreachable;
        yield page;
      }
    },
  };
  const replica = await Replica.open({ store: profile.openStore({ beforeCommit }), remote, timer: () => () => {}, merge, onError });
  await settle();
  return Object.assign(replica, {
    profile,
    disconnect: () => void (online = false),
    async reconnect() {
      await settle();
      online = true;
      await replica.retry();
      await settle();
    },
  });
}
