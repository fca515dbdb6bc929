// @ts-check
// The Cluster page's card for links to other clusters. The doctor's findings give the reasons and remedies.
import { duration, h } from './dom.js';
import { silentMembers } from './health.js';
import { statusIcon } from './icons.js';
import { buildMissingNotes, table } from './table.js';

// maxLag is the lag in seconds above which "starling doctor" warns.
const maxLag = 60;

/**
 * @typedef {{ bucket: string, peer: string, state: string, obstacle?: string, lag_seconds: number, behind: number }} Report
 */

/**
 * describeState returns a status level and a label for the nodes' reports about one link.
 * @param {Report[]} reports
 * @param {number} lag
 */
function describeState(reports, lag) {
  const inactive = reports.find((r) => r.state !== 'active');
  if (inactive) return ['warn', inactive.state];
  const blocked = reports.find((r) => r.obstacle && r.obstacle !== 'starting');
  if (blocked) return ['warn', `blocked (${blocked.obstacle})`];
  return [lag > maxLag ? 'warn' : 'ok', reports.some((r) => r.behind > 0) ? 'catching up' : 'active'];
}

/** @type {(reports: Report[], isPartial: boolean) => unknown[]} */
function buildRow(reports, isPartial) {
  const lag = Math.max(...reports.map((r) => r.lag_seconds));
  const [level, label] = describeState(reports, lag);
  const lagText = lag < 10 ? `${lag.toFixed(1)} s` : duration(lag);
  return [reports[0].bucket, reports[0].peer, [statusIcon(isPartial ? 'warn' : level), ` ${label}`], reports.some((r) => r.state === 'active') ? lagText : '–'];
}

/** @param {{ nodes: { repairs?: { links?: Report[] } }[] }} nodes */
export function buildLinkCard(nodes) {
  const byLink = new Map();
  for (const report of nodes.nodes.flatMap((n) => n.repairs?.links ?? [])) {
    const name = `${report.bucket}/${report.peer}`;
    byLink.set(name, [...(byLink.get(name) ?? []), report]);
  }
  return byLink.size > 0 && h('section', { class: 'card', id: 'links' },
    h('h2', {}, 'Links', h('small', {}, 'from this cluster to others')),
    table(['Bucket', 'Peer', 'State', 'Lag'], [...byLink.values()].map((reports) => buildRow(reports, silentMembers(nodes).length > 0))),
    buildMissingNotes(nodes));
}
