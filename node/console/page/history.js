// The last hour of all nodes, as /history tells it, kept while the page is open.
import { get } from './api.js';

const every = 5; // seconds between two samples
const hour = 3600;

const nodes = new Map(); // by name: samples, the oldest first
let asked = 0;

export async function follow() {
  if (Date.now() - asked < 1000 * every) return; // there is nothing new
  asked = Date.now();
  const last = [...nodes.values()].map((samples) => samples.at(-1)?.time ?? 0);
  // Clocks of nodes may differ: what is told twice is left out.
  const after = last.length > 0 ? Math.max(0, Math.min(...last) - 2 * every) : 0;
  const told = await get(after > 0 ? `/history?after=${after}` : '/history');
  for (const [name, h] of Object.entries(told.nodes)) {
    const samples = nodes.get(name) ?? [];
    const newest = samples.at(-1)?.time ?? 0;
    h.at.forEach((time, i) => {
      if (time > newest) samples.push({ time, reads: h.reads[i], writes: h.writes[i], refused: h.refused[i], stale: h.stale[i], healed: h.healed[i], owed: h.owed[i] });
    });
    nodes.set(name, samples.filter((s) => s.time > (samples.at(-1)?.time ?? 0) - hour));
  }
  // A node that tells nothing any more keeps its past, and does not hold up the others'.
  for (const [name, samples] of nodes) if (!(name in told.nodes) && samples.length > 0) samples.at(-1).time = Math.max(samples.at(-1).time, after + every);
}

export const names = () => [...nodes.keys()];

const add = (into, counts) => counts.forEach((n, i) => { into[i] = (into[i] ?? 0) + n; });

// bins joins the samples of some nodes, or of all, into about so many moments.
export function bins(name, most) {
  const chosen = name ? [nodes.get(name) ?? []] : [...nodes.values()];
  const all = chosen.flat();
  if (all.length === 0) return { from: 0, to: 1, size: every, list: [] };
  const to = Math.max(...all.map((s) => s.time));
  const first = Math.min(...all.map((s) => s.time));
  const from = Math.min(first, to - 300);
  const size = every * Math.max(1, Math.ceil((to - from) / every / most));
  const byTime = new Map();
  for (const samples of chosen) {
    for (const s of samples) {
      const time = Math.floor(s.time / size) * size;
      if (!byTime.has(time)) byTime.set(time, { time, reads: [], writes: [], refused: 0, stale: 0, healed: 0, owed: new Map() });
      const bin = byTime.get(time);
      add(bin.reads, s.reads);
      add(bin.writes, s.writes);
      bin.refused += s.refused;
      bin.stale += s.stale;
      bin.healed += s.healed;
      bin.owed.set(samples, s.owed); // the last one of each node
    }
  }
  const list = [...byTime.values()].sort((a, b) => a.time - b.time).map((b) => ({ ...b, owed: [...b.owed.values()].reduce((x, y) => x + y, 0) }));
  // The last moment is complete once the next one has begun; a part of it would look like a fall.
  if (list.length > 2) list.pop();
  return { from, to, size, list };
}

export const total = (counts) => counts.reduce((a, b) => a + (b ?? 0), 0);

// quantile reads a quantile off counts by latency: the first is of what took less than 128 µs, each
// further one of what took less than twice as much. Within one, latencies spread evenly by their ratio.
export function quantile(counts, q) {
  const all = total(counts);
  if (all === 0) return null;
  let below = 0;
  for (let i = 0; i < counts.length; i++) {
    const n = counts[i] ?? 0;
    if (n > 0 && below + n >= q * all) return 64e-6 * 2 ** (i + (q * all - below) / n);
    below += n;
  }
  return null;
}
