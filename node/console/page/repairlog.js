// @ts-check
// The Repairs page's cards for recent hint deliveries, read repairs and Merkle exchanges.
import { Feed, get } from './api.js';
import { keyLink } from './diagnostics.js';
import { clock, count, h, latency } from './dom.js';
import { joinNames } from './health.js';
import { getParam, setParams } from './route.js';
import { silentNodes, table } from './table.js';

/**
 * @typedef {{
 *   at: string, microseconds: number, kind: string, reason?: string, node: string, peer: string, keys_sent: number, keys_received: number,
 *   partitions?: number, hashes_compared?: number, bucket?: string, key?: unknown, sources?: string[],
 * }} Entry
 * @typedef {{ entries: Entry[], idle: Entry[], silent?: Record<string, string> }} RepairLog
 */

const shownEntries = 15;

/** @type {Record<string, string>} */
const mechanisms = { hints: 'Hint delivery', 'read-repair': 'Read repair', 'anti-entropy': 'Merkle exchange' };

const feed = new Feed(1, (/** @type {string} */ kind) => get(`/repair-log?limit=${shownEntries}${kind && `&kind=${kind}`}`));

export const loadRepairLog = () => feed.update(getParam('kind'));

/** @param {Entry} entry */
function describeNodes({ kind, node, peer, bucket, key, sources }) {
  if (kind === 'read-repair') return [`${joinNames(sources)} → ${peer}, `, keyLink(bucket, key), h('span', { class: 'muted' }, ` read through ${node}`)];
  return `${node} ${kind === 'hints' ? '→' : 'with'} ${peer}`;
}

/** @param {number | undefined} n */
const formatCount = (n) => (n ? count(n) : h('span', { class: 'muted none' }, '–'));

/** @param {Entry[]} entries */
const buildTable = (entries) => table(['Time', 'Mechanism', 'Nodes', 'Hashes compared', 'Keys sent', 'Keys received', 'Duration'], entries.map((e) => [
  clock(Date.parse(e.at) / 1000), [mechanisms[e.kind] ?? e.kind, e.reason && h('span', { class: 'muted' }, ` (${e.reason})`)], describeNodes(e),
  formatCount(e.hashes_compared), formatCount(e.keys_sent), formatCount(e.keys_received), latency(e.microseconds / 1e6),
]));

export function buildRepairLogCard() {
  return h('section', { class: 'card wide', id: 'repair-log' },
    h('div', { class: 'head' }, h('h2', {}, 'Recent repairs'),
      h('span', { class: 'choice' }, Object.entries({ '': 'All', ...mechanisms }).map(([kind, label]) => (
        h('button', { 'aria-pressed': String(kind === getParam('kind')), 'data-op': kind || 'all', onclick: () => setParams({ kind }) }, label))))),
    feed.view((/** @type {RepairLog} */ { entries, idle, silent }) => [
      entries.length > 0 ? buildTable(entries) : h('p', { class: 'muted' }, 'There were none since the nodes started.'),
      idle.length > 0 && h('details', { class: 'note' }, h('summary', {}, 'The latest Merkle exchanges that found no difference'), buildTable(idle)),
      silentNodes(silent, 'is not included'),
    ]));
}
