// Sends load through a client for Node: load.mts starling|nats|redis ENDPOINT...
// README.md describes the jobs on standard input, and the results.
import { createInterface } from "node:readline";

const BUCKET = "bench";
const VALUE_BYTES = 100;

interface Job {
  callers: number;
  keys: number;
  seconds: number;
  requests?: number;
  reads?: number;
  overwrite?: boolean;
}

/** The calls of one client. Only Starling has an overwrite that differs from its put. */
interface Store {
  get(key: string): Promise<Uint8Array | null | undefined>;
  put(key: string, value: Buffer): Promise<unknown>;
  overwrite?(key: string, value: Buffer): Promise<unknown>;
}

async function openStore(name: string, endpoints: string[]): Promise<Store> {
  switch (name) {
    case "starling": {
      const { Client } = await import("@starling-kv/client");
      const bucket = new Client(endpoints, { token: process.env.STARLING_TOKEN }).bucket(BUCKET);
      return {
        get: async (key) => (await bucket.get(key)).siblings[0]?.data,
        put: (key, value) => bucket.put(key, value),
        overwrite: (key, value) => bucket.put(key, value, { overwrite: true, sync: false }),
      };
    }
    case "nats": {
      const [{ connect }, { Kvm }] = await Promise.all([import("@nats-io/transport-node"), import("@nats-io/kv")]);
      // Without the option, open would send every read to the stream's leader, unlike the clients for Go and Python.
      const values = await new Kvm(await connect({ servers: endpoints })).open(BUCKET, { allow_direct: true });
      return { get: async (key) => (await values.get(key))?.value, put: (key, value) => values.put(key, value) };
    }
    case "redis": {
      const { Redis } = await import("ioredis");
      const redis = new Redis(`redis://${endpoints[0]}`);
      return { get: (key) => redis.getBuffer(key), put: (key, value) => redis.set(key, value) };
    }
    default:
      throw new Error(`unknown store ${name}: use starling, nats or redis`);
  }
}

// Each job continues with the key after the previous job's last one.
let keyNumber = 0;

async function runJob(store: Store, { callers, keys, seconds, requests = Infinity, reads = 0, overwrite = false }: Job) {
  const put = (overwrite && store.overwrite) || store.put;
  const began = performance.now();
  const cpuBefore = process.cpuUsage();
  let done = 0;
  let error = "";

  async function runCaller(): Promise<void> {
    while (done < requests && !error && performance.now() - began < seconds * 1000) {
      done++;
      const key = `k${keyNumber++ % keys}`;
      const value = Buffer.from(key.padEnd(VALUE_BYTES, "."));
      if (Math.random() * 100 >= reads) {
        await put(key, value);
        continue;
      }
      const found = await store.get(key);
      if (!found || !value.equals(found)) throw new Error(`the key ${key} has the wrong value ${found && Buffer.from(found)}`);
    }
  }

  await Promise.all(Array.from({ length: callers }, () => runCaller().catch((failure: unknown) => (error ||= String(failure)))));
  const { user, system } = process.cpuUsage(cpuBefore);
  return { done, rate: (1000 * done) / (performance.now() - began), cpu: (user + system) / 1e6, error };
}

const [name, ...endpoints] = process.argv.slice(2);
const store = await openStore(name, endpoints);
for await (const line of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify(await runJob(store, JSON.parse(line))));
}
process.exit(); // the clients' connections would keep the process alive
