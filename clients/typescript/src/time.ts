/** Returns the delay after a number of failures. It doubles from 50 ms to 2 s, and jitter shortens it by up to half. */
export function backoffDelay(failures: number): number {
  return Math.min(2000, 25 * 2 ** failures) * (1 - Math.random() / 2);
}

/** Waits for the given time, or until the signal aborts. */
export async function sleep(milliseconds: number, signal?: AbortSignal): Promise<void> {
  if (milliseconds <= 0) return;
  const deadline = new Deadline(milliseconds, signal);
  await deadline.ended;
  deadline.close();
}

/** A signal that aborts after a time limit, or together with the caller's signal. */
export class Deadline {
  readonly #controller = new AbortController();
  readonly signal = this.#controller.signal;
  readonly ended = new Promise<void>((resolve) => this.signal.addEventListener("abort", () => resolve()));
  readonly #parent?: AbortSignal;
  readonly #follow = () => this.#controller.abort(this.#parent?.reason);
  #timer?: ReturnType<typeof setTimeout>;

  constructor(milliseconds: number, parent?: AbortSignal) {
    this.#parent = parent;
    parent?.addEventListener("abort", this.#follow);
    if (parent?.aborted) this.#follow();
    this.restart(milliseconds);
  }

  restart(milliseconds: number): void {
    this.pause();
    this.#timer = setTimeout(() => this.#controller.abort(new Error(`no response within ${milliseconds} ms`)), milliseconds);
  }

  abort(reason: unknown): void {
    this.#controller.abort(reason);
  }

  pause(): void {
    clearTimeout(this.#timer);
  }

  close(): void {
    this.pause();
    this.#parent?.removeEventListener("abort", this.#follow);
  }
}

const DATE_RESOLUTION = 1000;
const TOLERATED_SKEW = 1000;
const SAMPLE_LIFETIME = 10 * 60_000;
const TOLERATED_JUMP = 10_000;

/**
 * Estimates the cluster's time, because write IDs contain a time and devices' clocks are unreliable.
 *
 * A Date header has only whole seconds, so the local clock is used as long as any node roughly agrees with it. Otherwise the
 * estimate errs toward the future: an overwrite or a removal spares data that is newer than its write ID.
 */
export class Clock {
  readonly #samples = new Map<string, { offset: number; time: number; uptime: number }>();

  constructor(readonly local: () => number) {}

  now(): number {
    const offsets = [...this.#samples.values()].map((sample) => sample.offset);
    return this.local() + (offsets.sort((a, b) => Math.abs(a) - Math.abs(b))[0] ?? 0);
  }

  /** Reports whether a node has responded recently, and since the local clock was last set. */
  isCalibrated(): boolean {
    this.#dropStaleSamples();
    return this.#samples.size > 0;
  }

  /** Records the Date header of a response to a request that was sent at the local time `sent`. */
  observe(url: string, date: string | null, sent: number): void {
    this.#dropStaleSamples();
    const time = this.local();
    const remote = Date.parse(date ?? "") || this.now();
    const lowest = remote - time;
    const highest = remote + DATE_RESOLUTION - sent;
    let offset = this.#samples.get(url)?.offset ?? 0;
    // A slow request agrees with almost any clock, so only a contradiction changes the estimate.
    if (offset < lowest || offset > highest) offset = lowest < TOLERATED_SKEW && highest > -TOLERATED_SKEW ? 0 : highest;
    this.#samples.set(url, { offset, time, uptime: performance.now() });
  }

  #dropStaleSamples(): void {
    for (const [url, { time, uptime }] of this.#samples) {
      const age = performance.now() - uptime;
      if (age > SAMPLE_LIFETIME || Math.abs(this.local() - time - age) > TOLERATED_JUMP) this.#samples.delete(url);
    }
  }

  /** Returns a UUIDv7. */
  createWriteId(): string {
    const random = crypto.getRandomValues(new Uint8Array(10));
    random[0] = (random[0] & 0x0f) | 0x70;
    random[2] = (random[2] & 0x3f) | 0x80;
    const hex = Math.floor(this.now()).toString(16).padStart(12, "0") + Array.from(random, (b) => b.toString(16).padStart(2, "0")).join("");
    return hex.replace(/^(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
  }
}
