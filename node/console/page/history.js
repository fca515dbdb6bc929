// The last hour of every node's statistics, fetched from /history and cached while the page is open.
import { get } from './api.js';

const sampleInterval = 5; // seconds between samples
const hour = 3600;

const nodes = new Map(); // each node's samples, oldest first, by node name
let lastFetch = 0;

export async function fetchHistory() {
  if (Date.now() - lastFetch < 1000 * sampleInterval) return; // no new sample can exist yet
  lastFetch = Date.now();
  const last = [...nodes.values()].map((samples) => samples.at(-1)?.time ?? 0);
  // The nodes' clocks may differ, so request an overlapping range and drop the duplicate samples.
  const after = last.length > 0 ? Math.max(0, Math.min(...last) - 2 * sampleInterval) : 0;
  const response = await get(after > 0 ? `/history?after=${after}` : '/history');
  for (const [name, h] of Object.entries(response.nodes)) {
    const samples = nodes.get(name) ?? [];
    const newest = samples.at(-1)?.time ?? 0;
    h.at.forEach((time, i) => {
      if (time > newest) samples.push({ time, reads: h.reads[i], writes: h.writes[i], refused: h.refused[i], stale: h.stale[i], healed: h.healed[i], owed: h.owed[i] });
    });
    nodes.set(name, samples.filter((s) => s.time > (samples.at(-1)?.time ?? 0) - hour));
  }
  // A node that has stopped reporting keeps its samples. Advance its last timestamp, so that it does not hold back
  // the start of the next request.
  for (const [name, samples] of nodes) if (!(name in response.nodes) && samples.length > 0) samples.at(-1).time = Math.max(samples.at(-1).time, after + sampleInterval);
}

export const nodeNames = () => [...nodes.keys()];

const add = (into, counts) => counts.forEach((n, i) => { into[i] = (into[i] ?? 0) + n; });

// aggregate sums the samples of the named node, or of all nodes if name is empty, into about maxBins time intervals.
export function aggregate(name, maxBins) {
  const chosen = name ? [nodes.get(name) ?? []] : [...nodes.values()];
  const all = chosen.flat();
  if (all.length === 0) return { from: 0, to: 1, size: sampleInterval, list: [] };
  const to = Math.max(...all.map((s) => s.time));
  const first = Math.min(...all.map((s) => s.time));
  const from = Math.min(first, to - 300);
  const size = sampleInterval * Math.max(1, Math.ceil((to - from) / sampleInterval / maxBins));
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
      bin.owed.set(samples, s.owed); // a gauge, so keep only each node's latest value
    }
  }
  const list = [...byTime.values()].sort((a, b) => a.time - b.time).map((b) => ({ ...b, owed: [...b.owed.values()].reduce((x, y) => x + y, 0) }));
  // Drop the last interval, which is incomplete and would look like a dip in the chart.
  if (list.length > 2) list.pop();
  return { from, to, size, list };
}

export const total = (counts) => counts.reduce((a, b) => a + (b ?? 0), 0);

// quantile estimates a quantile, in seconds, from a latency histogram. The first bucket counts latencies below 128 µs,
// and each further bucket doubles that limit. Within a bucket, quantile interpolates logarithmically.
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
