import { parseDateHeader } from "./encoding.js";

/** Returns the delay after a number of failures. It doubles from 50 ms to 2 s, and jitter shortens it by up to half. */
export function backoffDelay(failures: number): number {
  return Math.min(2000, 25 * 2 ** failures) * (1 - Math.random() / 2);
}

/** Waits for the given time, or until the signal aborts. */
export async function sleep(milliseconds: number, signal?: Signal): Promise<void> {
  if (milliseconds <= 0) return;
  const deadline = new Deadline(milliseconds, signal);
  await deadline.ended;
  deadline.close();
}

/** The part of AbortSignal that the client uses. */
export interface Signal {
  readonly aborted: boolean;
  readonly reason: unknown;
  addEventListener(type: "abort", listener: () => void): void;
  removeEventListener(type: "abort", listener: () => void): void;
}

/** A signal that aborts on request, or together with its parent. An AbortController would cost more than the rest of a small request. */
export class Scope implements Signal {
  aborted = false;
  reason: unknown;
  #listeners: (() => void)[] = [];
  #controller?: AbortController;
  readonly #parent?: Signal;
  readonly #follow = () => this.abort(this.#parent?.reason);

  constructor(parent?: Signal) {
    this.#parent = parent;
    parent?.addEventListener("abort", this.#follow);
    if (parent?.aborted) this.#follow();
  }

  /** An AbortSignal that follows this scope, for fetch. */
  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (this.aborted) this.#controller.abort(this.reason);
    return this.#controller.signal;
  }

  addEventListener(_: "abort", listener: () => void): void {
    this.#listeners.push(listener);
  }

  removeEventListener(_: "abort", listener: () => void): void {
    this.#listeners = this.#listeners.filter((other) => other !== listener);
  }

  abort(reason: unknown = new Error("the request is no longer needed")): void {
    if (this.aborted) return;
    this.aborted = true;
    this.reason = reason;
    this.#controller?.abort(reason);
    for (const listener of this.#listeners) listener();
  }

  close(): void {
    this.#parent?.removeEventListener("abort", this.#follow);
  }
}

/** A scope that also aborts after a time limit. */
export class Deadline extends Scope {
  /** Whether the time limit has passed. */
  isExpired = false;
  #timer?: ReturnType<typeof setTimeout>;

  constructor(milliseconds: number, parent?: Signal) {
    super(parent);
    this.restart(milliseconds);
  }

  /** Resolves when the scope aborts. */
  get ended(): Promise<void> {
    return new Promise((resolve) => (this.aborted ? resolve() : this.addEventListener("abort", resolve)));
  }

  restart(milliseconds: number): void {
    this.pause();
    this.#timer = setTimeout(() => {
      this.isExpired = true;
      this.abort(new Error(`no response within ${milliseconds} ms`));
    }, milliseconds);
  }

  pause(): void {
    clearTimeout(this.#timer);
  }

  override close(): void {
    this.pause();
    super.close();
  }
}

const DATE_RESOLUTION = 1000;
const TOLERATED_SKEW = 1000;
const SAMPLE_LIFETIME = 10 * 60_000;
const TOLERATED_JUMP = 2000;
/** A slower response would agree with almost any clock. */
const MAX_ROUND_TRIP = 10_000;
/** Offsets this close to a refused one count as refused too. */
const REFUSAL_MARGIN = 30_000;

/**
 * Estimates the cluster's time for write IDs, by the rule in docs/retries.md.
 *
 * It keeps a sample for each endpoint, and applies the smallest offset. It therefore leaves the local time unchanged as long as any
 * endpoint agrees with it.
 */
export class Clock {
  readonly #samples = new Map<string, { offset: number; time: number; uptime: number }>();
  /** The offset in the write ID that was refused last. */
  #refused = Infinity;

  constructor(readonly local: () => number) {}

  now(): number {
    return this.local() + this.#chooseOffset();
  }

  #chooseOffset(): number {
    let best = Infinity;
    for (const { offset } of this.#samples.values()) {
      if (Math.abs(offset - this.#refused) >= REFUSAL_MARGIN && Math.abs(offset) < Math.abs(best)) best = offset;
    }
    return best === Infinity ? 0 : best;
  }

  /** Reports whether there is no current sample, or the only one comes from another endpoint and contradicts the local clock. */
  needsSample(url: string): boolean {
    this.#dropStaleSamples(this.local(), performance.now());
    return this.#samples.size === 0 || (this.#samples.size === 1 && !this.#samples.has(url) && this.#chooseOffset() !== 0);
  }

  /** Records the Date header of a response that has just arrived. A missing header confirms the current estimate. */
  observe(url: string, date: string | null | undefined, roundTrip: number): void {
    if (roundTrip > MAX_ROUND_TRIP) return;
    const time = this.local();
    const uptime = performance.now();
    this.#dropStaleSamples(time, uptime);
    const lowest = parseDateHeader(date ?? "") - time;
    const highest = lowest + DATE_RESOLUTION + Math.ceil(roundTrip);
    let offset = this.#samples.get(url)?.offset ?? 0;
    if (Number.isNaN(lowest)) offset = this.#chooseOffset();
    // Err toward the future, because a retry may spare data that is newer than its ID.
    else if (offset < lowest || offset > highest) offset = lowest < TOLERATED_SKEW && highest > -TOLERATED_SKEW ? 0 : highest;
    this.#samples.set(url, { offset, time, uptime });
  }

  /** Ignores the endpoints that report this ID's time, until the next refusal. A wrong Date would otherwise fail every write. */
  noteRefusal(writeId: string): void {
    this.#refused = parseInt(writeId.replace("-", "").slice(0, 12), 16) - this.local();
  }

  #dropStaleSamples(time: number, uptime: number): void {
    this.#samples.forEach((sample, url) => {
      const age = uptime - sample.uptime;
      if (age > SAMPLE_LIFETIME || Math.abs(time - sample.time - age) > TOLERATED_JUMP) this.#samples.delete(url);
    });
  }

  /** Returns a UUIDv7. */
  createWriteId(): string {
    const time = Math.floor(this.now()).toString(16).padStart(12, "0");
    const random = takeRandomBytes(10);
    random[0] = (random[0] & 0x0f) | 0x70;
    random[2] = (random[2] & 0x3f) | 0x80;
    let id = `${time.slice(0, 8)}-${time.slice(8)}`;
    for (let i = 0; i < random.length; i++) id += (i === 0 || i === 2 || i === 4 ? "-" : "") + HEX[random[i]];
    return id;
  }
}

const HEX = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0"));

/** Random bytes are fetched in bulk, because each call of getRandomValues costs several microseconds. */
const randomBytes = new Uint8Array(1000);
let usedRandomBytes = randomBytes.length;

function takeRandomBytes(count: number): Uint8Array {
  if (usedRandomBytes + count > randomBytes.length) {
    crypto.getRandomValues(randomBytes);
    usedRandomBytes = 0;
  }
  return randomBytes.subarray(usedRandomBytes, (usedRandomBytes += count));
}
