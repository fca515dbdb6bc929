// The last hour of every node's statistics, fetched from /history and cached while the page is open.
import { Feed, get } from './api.js';

const sampleInterval = 5; // seconds between samples
const hour = 3600;

const nodes = new Map(); // each node's samples, oldest first, by node name

// nodesWithRedis holds the names of the nodes that report the activity on a Redis port.
export const nodesWithRedis = new Set();

let reporting = new Set(); // the names of the nodes in the last response

export const isReporting = (name) => reporting.has(name);

export const historyFeed = new Feed(sampleInterval, fetchHistory);

// sampleAt returns the sample with index i from a node's history.
const sampleAt = (h, i) => ({
  time: h.at[i],
  histograms: { reads: h.reads[i], writes: h.writes[i], redisLatencies: h.redis?.latencies[i] },
  counters: {
    refused: h.refused[i], stale: h.stale[i], homeChanges: h.home_changes[i], commands: h.redis?.commands[i],
    redisReads: h.redis?.reads[i], redisWrites: h.redis?.writes[i], errors: h.redis?.errors[i], failures: h.redis?.failures[i],
  },
  gauges: { owed: h.owed[i], connections: h.redis?.connections[i], blocked: h.redis?.blocked[i] },
});

async function fetchHistory() {
  const last = [...reporting].map((name) => nodes.get(name).at(-1)?.time ?? 0);
  // The nodes' clocks may differ, so request an overlapping range and drop the duplicate samples.
  const after = last.length > 0 ? Math.max(0, Math.min(...last) - 2 * sampleInterval) : 0;
  let response = await get(`/history?after=${after}`);
  // A node that was unreachable may have older samples too.
  if (after > 0 && !Object.keys(response.nodes).every(isReporting)) response = await get('/history');
  reporting = new Set(Object.keys(response.nodes));
  for (const [name, h] of Object.entries(response.nodes)) {
    if (h.redis) nodesWithRedis.add(name);
    const samples = nodes.get(name) ?? [];
    const newest = samples.at(-1)?.time ?? 0;
    h.at.forEach((time, i) => {
      if (time > newest) samples.push(sampleAt(h, i));
    });
    nodes.set(name, samples.filter((s) => s.time > (samples.at(-1)?.time ?? 0) - hour));
  }
}

// combine sums the samples of one time interval, which are grouped by node. Of a gauge, only each node's latest value counts.
function combine(time, byNode) {
  const bin = { time };
  const addAll = (numbers) => Object.entries(numbers).forEach(([name, n]) => { bin[name] = (bin[name] ?? 0) + (n ?? 0); });
  for (const samples of byNode) {
    addAll(samples.at(-1).gauges);
    for (const s of samples) {
      addAll(s.counters);
      for (const [name, counts] of Object.entries(s.histograms)) {
        bin[name] ??= [];
        counts?.forEach((n, i) => { bin[name][i] = (bin[name][i] ?? 0) + n; });
      }
    }
  }
  return bin;
}

// aggregate sums the samples of the named node, or of all nodes if name is empty, into about maxBins time intervals.
// An interval with the field isGap stands for a time without samples.
export function aggregate(name, maxBins) {
  const chosen = name ? [nodes.get(name) ?? []] : [...nodes.values()];
  const all = chosen.flat();
  if (all.length === 0) return { from: 0, to: 1, size: sampleInterval, list: [] };
  const isSilent = name && !isReporting(name);
  const to = Math.max(...(isSilent ? [...nodes.values()] : chosen).map((samples) => samples.at(-1)?.time ?? 0));
  const first = Math.min(...all.map((s) => s.time));
  const from = Math.min(first, to - 300);
  const size = sampleInterval * Math.max(1, Math.ceil((to - from) / sampleInterval / maxBins));
  const byTime = new Map();
  for (const samples of chosen) {
    for (const s of samples) {
      const time = Math.floor(s.time / size) * size;
      if (!byTime.has(time)) byTime.set(time, new Map());
      const byNode = byTime.get(time);
      byNode.set(samples, [...byNode.get(samples) ?? [], s]);
    }
  }
  const list = [...byTime].sort(([a], [b]) => a - b).map(([time, byNode]) => combine(time, byNode.values()));
  // Drop the last interval, which is incomplete and would look like a dip in the chart.
  if (list.length > 2) list.pop();
  const withGaps = list.flatMap((bin, i) => (list[i + 1]?.time > bin.time + 2 * size ? [bin, { time: bin.time + size, isGap: true }] : bin));
  return { from, to, size, list: isSilent ? [...withGaps, { time: to, isGap: true }] : withGaps };
}

// pointsOf returns a chart's points for the result of aggregate.
export const pointsOf = (history, valueOf) => history.list.map((bin) => [bin.time, bin.isGap ? null : valueOf(bin)]);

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
