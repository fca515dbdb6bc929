const LIFETIME = 60_000;
const MAX_BUCKETS = 1024;

/** Remembers for a minute the buckets in which a node has refused overwrite=read, so that a put there starts with the client's read. */
export class ReadFirstBuckets {
  readonly #expiries = new Map<string, number>();

  add(bucket: string): void {
    if (this.#expiries.size >= MAX_BUCKETS) this.#expiries.clear();
    this.#expiries.set(bucket, performance.now() + LIFETIME);
  }

  has(bucket: string): boolean {
    return performance.now() < (this.#expiries.get(bucket) ?? 0);
  }
}
