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

/** A signal that aborts on request, or together with the caller's signal. */
export class Scope {
  readonly #controller = new AbortController();
  readonly signal = this.#controller.signal;
  readonly #parent?: AbortSignal;
  readonly #follow = () => this.abort(this.#parent?.reason);

  constructor(parent?: AbortSignal) {
    this.#parent = parent;
    parent?.addEventListener("abort", this.#follow);
    if (parent?.aborted) this.#follow();
  }

  abort(reason?: unknown): void {
    this.#controller.abort(reason);
  }

  close(): void {
    this.#parent?.removeEventListener("abort", this.#follow);
  }
}

/** A scope that also aborts after a time limit. */
export class Deadline extends Scope {
  readonly ended = new Promise<void>((resolve) => {
    if (this.signal.aborted) resolve();
    else this.signal.addEventListener("abort", () => resolve());
  });
  #timer?: ReturnType<typeof setTimeout>;

  constructor(milliseconds: number, parent?: AbortSignal) {
    super(parent);
    this.restart(milliseconds);
  }

  restart(milliseconds: number): void {
    this.pause();
    this.#timer = setTimeout(() => this.abort(new Error(`no response within ${milliseconds} ms`)), milliseconds);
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
    const offsets = [...this.#samples.values()].map((sample) => sample.offset);
    return offsets.filter((offset) => Math.abs(offset - this.#refused) >= REFUSAL_MARGIN).sort((a, b) => Math.abs(a) - Math.abs(b))[0] ?? 0;
  }

  /** Reports whether there is no current sample, or the only one comes from another endpoint and contradicts the local clock. */
  needsSample(url: string): boolean {
    this.#dropStaleSamples();
    return this.#samples.size === 0 || (this.#samples.size === 1 && !this.#samples.has(url) && this.#chooseOffset() !== 0);
  }

  /** Records the Date header of a response that has just arrived. A missing header confirms the current estimate. */
  observe(url: string, date: string | null, roundTrip: number): void {
    if (roundTrip > MAX_ROUND_TRIP) return;
    this.#dropStaleSamples();
    const time = this.local();
    const lowest = Date.parse(date ?? "") - time;
    const highest = lowest + DATE_RESOLUTION + Math.ceil(roundTrip);
    let offset = this.#samples.get(url)?.offset ?? 0;
    if (Number.isNaN(lowest)) offset = this.#chooseOffset();
    // Err toward the future, because a retry may spare data that is newer than its ID.
    else if (offset < lowest || offset > highest) offset = lowest < TOLERATED_SKEW && highest > -TOLERATED_SKEW ? 0 : highest;
    this.#samples.set(url, { offset, time, uptime: performance.now() });
  }

  /** Ignores the endpoints that report this ID's time, until the next refusal. A wrong Date would otherwise fail every write. */
  noteRefusal(writeId: string): void {
    this.#refused = parseInt(writeId.replace("-", "").slice(0, 12), 16) - this.local();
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
