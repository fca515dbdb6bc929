// Keeps callers from waiting for a silent node, by the rules under "Silent nodes" in docs/retries.md. Times are those of performance.now.

import type { StarlingError } from "./errors.js";
import type { Endpoint, Pool } from "./pool.js";
import { Scope, type Signal } from "./time.js";

export const LARGE_BODY = 32 * 1024;
const MIN_LATE_DELAY = 20;
const INITIAL_LATE_DELAY = 1000;
/** From this age of a write ID on, a node asks its peers for other attempts. An earlier retry could revive a replaced value. */
const MIN_RETRY_DELAY = 1000;
const RECHECK_INTERVAL = 100;
const PROBE_INTERVAL = 1000;
const MAX_PROBE_DOUBLINGS = 4;
/** Each request earns one credit, so at most 5% of the requests are hedged, after a burst of 100. */
const HEDGE_COST = 20;
const MAX_CREDIT = 100 * HEDGE_COST;

/** Estimates the latency of one kind of request, as in RFC 6298. */
export class Latency {
  #mean?: number;
  #deviation = 0;

  get lateDelay(): number {
    return this.#mean === undefined ? INITIAL_LATE_DELAY : Math.max(MIN_LATE_DELAY, 3 * this.#mean + 4 * this.#deviation);
  }

  get retryDelay(): number {
    return Math.max(MIN_RETRY_DELAY, 2 * this.lateDelay);
  }

  observe(sample: number): void {
    if (this.#mean === undefined) {
      this.#mean = sample;
      this.#deviation = sample / 2;
      return;
    }
    // Without the limit, one response from a node that was paused would hide the next pause.
    const difference = Math.min(sample, this.lateDelay) - this.#mean;
    this.#mean += difference / 8;
    this.#deviation += (Math.abs(difference) - this.#deviation) / 4;
  }
}

/** Records the events of one attempt in its endpoint and in a latency estimate. Without an estimate, it starts no silence. */
export class Monitor {
  isDownloading = false;
  #sent?: number;

  constructor(readonly endpoint: Endpoint, readonly latency?: Latency) {}

  /** How long the attempt has waited without a response to any request from its node. */
  get quietTime(): number {
    return this.#sent === undefined ? 0 : performance.now() - Math.max(this.#sent, this.endpoint.lastHeard);
  }

  noteSent(): void {
    this.#sent = performance.now();
    const { endpoint, latency } = this;
    if (!latency || endpoint.silentFrom <= this.#sent + latency.lateDelay) return;
    endpoint.silentFrom = this.#sent + latency.lateDelay;
    // A node that is cut off from its peers may pass probes for a while, and each pass makes some caller wait.
    endpoint.probeDue = endpoint.silentFrom + latency.retryDelay * 2 ** Math.min(endpoint.passedProbes, MAX_PROBE_DOUBLINGS);
  }

  noteStatus(status: number, roundTrip: number): void {
    this.endpoint.lastHeard = performance.now();
    // A node that is cut off from its peers still responds, but only with errors.
    if (status >= 500) return;
    this.endpoint.silentFrom = Infinity;
    this.endpoint.passedProbes = 0;
    this.latency?.observe(roundTrip);
  }

  /** Records progress of the response's body, which has at least this size. */
  noteProgress(size: number): void {
    if (size <= LARGE_BODY) return;
    this.isDownloading = true;
    this.endpoint.lastHeard = performance.now();
  }

  /** Records that the attempt has stopped waiting for its node, for example to renew a token. */
  noteFinished(): void {
    this.#sent = undefined;
  }
}

/** The properties of a request that decide which rules apply to it. */
export interface Traits {
  isRead?: boolean;
  /** The request is a batch or a listing. */
  isBulk?: boolean;
  /** The request's body exceeds LARGE_BODY. */
  isLarge?: boolean;
  /** The write is slow on a healthy node too, and its retry would not count the items already removed. It waits until a probe fails. */
  isLong?: boolean;
  /** The request avoids silent nodes, but is neither measured nor repeated early. */
  isExempt?: boolean;
  /** The caller has another way if the write's condition fails, so a refused retry need not wait for the first attempt. */
  hasFallback?: boolean;
}

/** What steering needs to know about a request and its attempts so far. */
export interface History {
  readonly tried: readonly Endpoint[];
  readonly attempts: number;
  readonly traits: Traits;
}

export interface SteeringOptions {
  isEnabled: boolean;
  maxAttempts: number;
  /** Requests /readyz within a time limit, and returns the status. Without a response, it marks the endpoint as failed and throws. */
  sendProbe: (endpoint: Endpoint, limit: number) => Promise<number>;
}

/** Decides when to probe a node, and when to stop waiting for it. Only requests start its timers, so an idle client has none. */
export class Steering {
  readonly #reads = { single: new Latency(), bulk: new Latency() };
  readonly #writes = { single: new Latency(), bulk: new Latency() };
  #credit = MAX_CREDIT;

  constructor(readonly pool: Pool, readonly options: SteeringOptions) {}

  get #canSteer(): boolean {
    return this.options.isEnabled && this.pool.size > 1;
  }

  noteRequest(): void {
    this.#credit = Math.min(MAX_CREDIT, this.#credit + 1);
  }

  /** Starts the probes that are due. */
  probeSilent(): void {
    if (!this.#canSteer) return;
    const now = performance.now();
    for (const endpoint of this.pool.listCandidates()) {
      if (endpoint.silentFrom <= now && endpoint.probeDue <= now) void this.#probe(endpoint);
    }
  }

  async #probe(endpoint: Endpoint): Promise<void> {
    const began = performance.now();
    const limit = this.#reads.single.retryDelay;
    // A time blocks further probes instead of a flag, because a serverless runtime may drop a request without settling its promise.
    endpoint.probeDue = began + limit + PROBE_INTERVAL;
    const status = await this.options.sendProbe(endpoint, limit).catch(() => undefined);
    endpoint.probeDue = began + PROBE_INTERVAL;
    if (status === undefined || !endpoint.isSilent) return;
    if (status < 500) endpoint.markRecovered();
    else endpoint.markFailed();
  }

  /**
   * Makes an attempt with `send`. If its node stays silent, `retry` makes the remaining attempts beside it, so the write IDs must already
   * be fixed. The first conclusive result aborts the other branch.
   */
  async race<T extends { readonly refusesWrite: boolean }>(
    endpoint: Endpoint, history: History, signal: Signal | undefined,
    send: (signal?: Signal, monitor?: Monitor) => Promise<T>, retry: (signal: Signal, isHedge: boolean) => Promise<T>,
  ): Promise<T> {
    if (!this.options.isEnabled) return send(signal);
    const { traits } = history;
    const { isRead, isBulk, isLarge, isExempt, hasFallback } = traits;
    if (isExempt) return send(signal, new Monitor(endpoint));
    const latency = (isRead ? this.#reads : this.#writes)[isBulk || isLarge ? "bulk" : "single"];
    const monitor = new Monitor(endpoint, latency);
    if (!this.#canSteer || (isLarge && !isRead)) return send(signal, monitor);

    const scope = new Scope(signal);
    const first = send(scope, monitor);
    let isOvertaken = false;
    try {
      isOvertaken = await this.#awaitSilence(first, history, () => this.#claimRetry(monitor, latency, history, traits));
      if (!isOvertaken) return await first;
      const rest = retry(scope, monitor.quietTime < latency.retryDelay);
      // The refusal of a write decides nothing, because the other attempt may still be applied, unless the refusal is final.
      const endsBoth = (error: StarlingError) => error.final === true || (Boolean(isRead) && isConclusive(error));
      const endsRequest = (error: StarlingError) => endsBoth(error) || (Boolean(hasFallback) && error.code === "precondition");
      return await Promise.race([
        first.catch((error: StarlingError) => (endsBoth(error) ? first : rest)),
        rest.then((reply) => !reply.refusesWrite, endsRequest).then((isFinal) => (isFinal ? rest : first.catch(() => rest))),
      ]);
    } finally {
      if (isOvertaken) scope.abort();
      scope.close();
    }
  }

  /**
   * Sends a request that prepares an attempt, and aborts it if its node stays silent. Its response does not end the silence,
   * because a node that serves no data may still send one. The attempt that follows does.
   */
  async prepare<T>(
    endpoint: Endpoint, history: History, signal: Signal | undefined, send: (signal?: Signal) => Promise<T>,
  ): Promise<T> {
    if (!this.#canSteer) return send(signal);
    const latency = this.#reads.single;
    const monitor = new Monitor(endpoint, latency);
    const scope = new Scope(signal);
    monitor.noteSent();
    const pending = send(scope);
    if (await this.#awaitSilence(pending, history, () => this.#claimRetry(monitor, latency, history, {}))) {
      scope.abort(new Error("no response yet, and another node is available"));
    }
    return pending.finally(() => scope.close());
  }

  /** Returns how long to wait before the next check, or 0 if the request should go to another node now. It charges for a hedge. */
  #claimRetry(monitor: Monitor, { lateDelay, retryDelay }: Latency, history: History, { isRead, isLong }: Traits): number {
    const { endpoint, quietTime, isDownloading } = monitor;
    const mayHedge = isRead && history.attempts === 1 && !isDownloading && this.#credit >= HEDGE_COST;
    const remaining = (mayHedge ? lateDelay : retryDelay) - quietTime;
    if (remaining > 0) return remaining;
    this.probeSilent();
    if ((isLong && endpoint.failures === 0) || !this.pool.hasAlternative(history.tried)) return RECHECK_INTERVAL;
    if (quietTime < retryDelay) this.#credit -= HEDGE_COST;
    return 0;
  }

  /** Returns true when `claim` allows a retry, and false if the request ends first or has no attempt left. */
  #awaitSilence(pending: Promise<unknown>, history: History, claim: () => number): Promise<boolean> | false {
    if (history.attempts >= this.options.maxAttempts) return false;
    return new Promise((resolve) => {
      let timer: ReturnType<typeof setTimeout> | undefined;
      const stop = () => {
        clearTimeout(timer);
        resolve(false);
      };
      const check = () => {
        const wait = claim();
        if (wait === 0) resolve(true);
        // After the event loop was blocked, timers run before the responses that have arrived. The second timer lets those go first.
        else timer = setTimeout(() => (timer = setTimeout(check, 0)), wait);
      };
      pending.then(stop, stop);
      check();
    });
  }
}

/** Reports whether another node would refuse the request too. */
function isConclusive({ retryable, status = 0 }: StarlingError): boolean {
  return !retryable && status < 500;
}
