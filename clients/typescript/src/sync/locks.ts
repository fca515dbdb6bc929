// Shares work and connections among the tabs of a browser, with Web Locks.

import type { Message } from "./store.js";

const pingInterval = 3000;
// Pings are counted instead of seconds, so that a tab that was itself suspended does not blame the leader.
const maxMissedPings = 3;
// Over HTTP/1.1, a browser opens at most six connections to one address. Two stay free for reads and writes.
const maxStreams = 4;

/** Implements Store.runAsLeader. A suspended tab keeps its locks, so a waiting tab steals the lock if the leader stops responding. */
export async function leadTabs(channel: BroadcastChannel, signal: AbortSignal, task: (term: AbortSignal) => Promise<void>): Promise<void> {
  for (let steal = false; !signal.aborted; ) {
    const term = new AbortController();
    const endTerm = () => term.abort();
    signal.addEventListener("abort", endTerm, { signal: term.signal });
    const stopPings = steal ? undefined : pingLeader(channel, endTerm);
    let running: Promise<void> | undefined;
    try {
      await navigator.locks.request(channel.name, steal ? { steal } : { signal: term.signal }, () => {
        stopPings?.();
        return (running = task(term.signal));
      });
    } catch (error) {
      if ((error as Error).name !== "AbortError") throw error;
    } finally {
      steal = term.signal.aborted && !running;
      stopPings?.();
      endTerm();
    }
    await running;
  }
}

// Calls onSilence if the leader does not respond. The result stops the pings.
function pingLeader(channel: BroadcastChannel, onSilence: () => void): () => void {
  let missed = 0;
  const receive = ({ data }: MessageEvent<Message>) => {
    if (data.type === "connection") missed = 0;
  };
  const timer = setInterval(() => (missed++ < maxMissedPings ? channel.postMessage({ type: "opened" }) : onSilence()), pingInterval);
  channel.addEventListener("message", receive);
  return () => {
    clearInterval(timer);
    channel.removeEventListener("message", receive);
  };
}

/** Reserves one of the streams that the replicas of an origin may keep open. It returns the function that frees it, if one was free. */
export async function reserveStream(): Promise<(() => void) | undefined> {
  if (!globalThis.isSecureContext || !globalThis.navigator?.locks) return () => {};
  for (let i = 0; i < maxStreams; i++) {
    const release = await new Promise<(() => void) | undefined>((resolve) => {
      const hold = (lock: Lock | null) => (lock ? new Promise<void>((free) => resolve(free)) : resolve(undefined));
      navigator.locks.request(`starling-stream-${i}`, { ifAvailable: true }, hold).catch(() => resolve(undefined));
    });
    if (release) return release;
  }
  return undefined;
}
