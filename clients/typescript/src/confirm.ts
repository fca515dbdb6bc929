// Decides when the success of a first attempt may be reported, if a retry was sent while that attempt was open.
//
// A node may have stored the retry, and then been cut off. If the value is deleted and its write ID forgotten, that copy later counts as a
// new write. A successful retry prevents this, because unlike a first attempt it leaves lasting evidence of its ID. The client therefore
// waits until some retry has succeeded, or all were refused. So that it need not wait for a failing node, it immediately sends one more
// retry, the confirmation, to the node that has just responded.
import { type ErrorJSON, parseError, StarlingError } from "./errors.js";

/** What an attempt has done to one write. The effect of several retries is the greatest of their effects. */
const [NONE, UNKNOWN, APPLIED] = [0, 1, 2];

/** The result of one request in a batch. */
export interface Answer {
  status: number;
  error?: ErrorJSON;
}

interface Success {
  /** It is undefined unless the request is a batch whose writes succeed or fail separately. */
  readonly answers?: Answer[];
}

/** Returns the effect of a failed attempt. The outcome in write_id_expired concerns the earlier attempts. */
function classifyFailure(error: unknown): number {
  return error instanceof StarlingError && (error.outcome === "not_applied" || error.code === "write_id_expired") ? NONE : UNKNOWN;
}

/** Returns an effect for each request of a batch, or a single one for the whole attempt. */
function listEffects({ answers }: Success): number[] {
  if (!answers) return [APPLIED];
  return answers.map(({ status, error }) => (error ? classifyFailure(parseError(status, error, true)) : status === 204 ? APPLIED : NONE));
}

/** Records the retries that start before the result of a first attempt has been reported. */
export class RetryLog {
  #first: number[] = [];
  readonly #retries: number[][] = [];
  #onSettled?: () => void;

  /** Whether the first attempt has applied a write for which no retry has succeeded, and not all were refused. */
  get needsConfirmation(): boolean {
    const sumRetries = (i: number) => Math.max(NONE, ...this.#retries.map((effects) => effects[effects.length === 1 ? 0 : i] ?? UNKNOWN));
    return this.#first.some((own, i) => own === APPLIED && sumRetries(i) === UNKNOWN);
  }

  /** Records a retry that has just started, and later its result. */
  async track<T extends Success>(retry: Promise<T>): Promise<T> {
    const i = this.#retries.push([UNKNOWN]) - 1;
    try {
      const reply = await retry;
      this.#retries[i] = listEffects(reply);
      return reply;
    } catch (error) {
      this.#retries[i] = [classifyFailure(error)];
      throw error;
    } finally {
      if (!this.needsConfirmation) this.#onSettled?.();
    }
  }

  /** Records the success of the first attempt. It returns once that may be reported, or the confirmation and the retries have ended. */
  async confirm(first: Success, sendConfirmation: () => Promise<unknown>, retries: Promise<unknown>): Promise<void> {
    this.#first = listEffects(first);
    if (!this.needsConfirmation) return;
    await Promise.race([new Promise<void>((resolve) => (this.#onSettled = resolve)), Promise.allSettled([sendConfirmation(), retries])]);
  }
}
