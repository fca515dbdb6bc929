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
const TOLERATED_JUMP = 2000;
/** A slower response would agree with almost any clock. */
const MAX_ROUND_TRIP = 10_000;
/** Offsets this close to a refused one count as refused too. */
const REFUSAL_MARGIN = 30_000;
/** The upper bound from a slower response would be too far in the future. */
const MAX_EXACT_ROUND_TRIP = 2000;
const MAX_DRIFT = 1e-4;
/** How far the nodes' clocks may differ. */
const CLOCK_MARGIN = 20;
const CLUSTER_TIME_TAG = [0x7e, 0xd7, 0x1d];

/** The earliest and the latest time that the cluster can have. */
interface Bounds {
  earliest: number;
  latest: number;
}

/**
 * Estimates the cluster's time for write IDs, by the rule in docs/proxies.md.
 *
 * It prefers the bounds from X-Starling-Time. Without them, it keeps a sample of each endpoint's Date, and applies the smallest offset.
 * It then leaves the local time unchanged as long as any endpoint agrees with it.
 */
export class Clock {
  readonly #samples = new Map<string, { offset: number; time: number; uptime: number }>();
  /** The offset in the write ID that was refused last. */
  #refused = Infinity;
  #bounds?: Bounds & { time: number; uptime: number };
  /** The time in the latest write ID that is marked as having the cluster's time. */
  #lastIssued = 0;

  constructor(readonly local: () => number) {}

  now(): number {
    return Math.floor(this.#findBounds()?.latest ?? this.local() + this.#chooseOffset());
  }

  /** Returns the bounds at the present time. The monotonic clock may stop while the device sleeps. */
  #findBounds(): Bounds | undefined {
    if (!this.#bounds || this.#isStale(this.#bounds)) return undefined;
    const { earliest, latest, time, uptime } = this.#bounds;
    const age = performance.now() - uptime;
    return { earliest: earliest + age * (1 - MAX_DRIFT), latest: latest + Math.max(age, this.local() - time - 1) * (1 + MAX_DRIFT) };
  }

  /** Narrows the bounds by the X-Starling-Time of a response that has just arrived, or replaces them if it contradicts them. */
  observeExact(header: string | null, roundTrip: number): void {
    if (!/^\d+$/.test(header ?? "") || roundTrip > MAX_EXACT_ROUND_TRIP) return;
    let earliest = Number(header);
    let latest = earliest + 1 + roundTrip;
    const known = this.#findBounds();
    if (known && known.earliest <= latest && earliest <= known.latest) {
      earliest = Math.max(earliest, known.earliest);
      latest = Math.min(latest, known.latest);
    }
    this.#bounds = { earliest, latest, time: this.local(), uptime: performance.now() };
  }

  /** Returns how long it takes until every node's clock has passed the IDs so far. A delayed attempt spares only later writes. */
  computeRetryDelay(): number {
    const bounds = this.#findBounds();
    return bounds ? Math.min(this.#lastIssued + 2 * CLOCK_MARGIN - bounds.earliest, 2 * MAX_EXACT_ROUND_TRIP) : 0;
  }

  #chooseOffset(): number {
    const offsets = [...this.#samples.values()].map((sample) => sample.offset);
    return offsets.filter((offset) => Math.abs(offset - this.#refused) >= REFUSAL_MARGIN).sort((a, b) => Math.abs(a) - Math.abs(b))[0] ?? 0;
  }

  /** Reports whether there is no current sample, or the only one comes from another endpoint and contradicts the local clock. */
  needsSample(url: string): boolean {
    this.#dropStaleSamples();
    if (this.#samples.size === 0) return true;
    return this.#samples.size === 1 && !this.#samples.has(url) && this.#chooseOffset() !== 0 && !this.#findBounds();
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
    for (const [url, sample] of this.#samples) if (this.#isStale(sample)) this.#samples.delete(url);
  }

  #isStale({ time, uptime }: { time: number; uptime: number }): boolean {
    const age = performance.now() - uptime;
    return age > SAMPLE_LIFETIME || Math.abs(this.local() - time - age) > TOLERATED_JUMP;
  }

  /** Returns a UUIDv7. */
  createWriteId(): string {
    const random = crypto.getRandomValues(new Uint8Array(10));
    random[0] = (random[0] & 0x0f) | 0x70;
    random[2] = (random[2] & 0x3f) | 0x80;
    const now = this.now();
    if (this.#findBounds()) {
      random.set(CLUSTER_TIME_TAG, 3);
      this.#lastIssued = Math.max(this.#lastIssued, now);
    }
    const hex = now.toString(16).padStart(12, "0") + Array.from(random, (b) => b.toString(16).padStart(2, "0")).join("");
    return hex.replace(/^(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
  }
}
