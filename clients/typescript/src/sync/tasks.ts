/** A Mutex runs asynchronous tasks one at a time, in order. */
export class Mutex {
  #last: Promise<unknown> = Promise.resolve();

  run<T>(task: () => Promise<T>): Promise<T> {
    const result = this.#last.then(task);
    this.#last = result.catch(() => {});
    return result;
  }
}

/** A Timer calls fire after a delay in milliseconds. It returns a function that cancels the call. */
export type Timer = (fire: () => void, delay: number) => () => void;

export const startTimer: Timer = (fire, delay) => {
  const id = setTimeout(fire, delay);
  return () => clearTimeout(id);
};

/** A Wakeup lets one loop sleep until there is work. If the loop is busy, a notification ends its next wait instead. */
export class Wakeup {
  readonly #timer: Timer;
  #notified = false;
  #resume?: () => void;

  constructor(timer: Timer) {
    this.#timer = timer;
  }

  notify(): void {
    this.#notified = true;
    this.#resume?.();
  }

  async wait(timeout?: number): Promise<void> {
    if (!this.#notified) {
      const cancel = timeout === undefined ? undefined : this.#timer(() => this.notify(), timeout);
      await new Promise<void>((resolve) => (this.#resume = resolve));
      cancel?.();
    }
    this.#notified = false;
  }
}
