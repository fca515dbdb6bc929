import { StarlingError } from "./errors.js";
import type { ClientOptions } from "./options.js";
import { Deadline, type Signal } from "./time.js";

const CALLBACK_TIMEOUT = 30_000;

export function isDerived(token: string): boolean {
  return token.startsWith("sd_");
}

/** Caches the access token. Concurrent requests share one call of the application's function. */
export class Tokens {
  readonly #source: ClientOptions["token"];
  #current?: string;
  #pending?: Promise<string>;

  constructor(source: ClientOptions["token"]) {
    this.#source = source;
  }

  /** Returns the token, or "" if there is none. */
  async get(signal?: Signal): Promise<string> {
    const source = this.#source;
    if (typeof source !== "function") return source?.trim() ?? "";
    if (this.#current !== undefined) return this.#current;
    const deadline = new Deadline(CALLBACK_TIMEOUT, signal);
    try {
      this.#pending ??= Promise.resolve(source());
      const token = await Promise.race([this.#pending, deadline.ended.then(() => Promise.reject(deadline.reason))]);
      if (/[^!-~]/.test(token.trim())) throw new Error("its result is not a token, but perhaps an error page");
      return (this.#current = token.trim());
    } catch (cause) {
      throw new StarlingError("token_unavailable", `the token function failed: ${cause}`, { retryable: true, cause });
    } finally {
      this.#pending = undefined;
      deadline.close();
    }
  }

  /** Forgets a token that a node has rejected, and reports whether another one can be requested. */
  discard(token: string): boolean {
    if (this.#current === token) this.#current = undefined;
    return typeof this.#source === "function";
  }
}
