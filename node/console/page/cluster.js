import { post } from './api.js';
import { runAction, showToast } from './dialog.js';
import { bytes, count, h, latency, plural, duration, svg } from './dom.js';
import { buildFaultCard } from './faults.js';
import { compareNames, nodeStatus, replicaCounts, findingsOf, clusterHealth, describeComparison, membersOf, silentMembers } from './health.js';
import { buildLinkCard } from './links.js';
import { decodeName } from './names.js';
import { buildRebuildCard } from './rebuild.js';
import { formatRemedy } from './remedy.js';
import { resourcesCard } from './resources.js';
import { ring } from './ring.js';
import { getParam, setParams } from './route.js';
import { statusIcon } from './icons.js';
import { table } from './table.js';

export const title = 'Cluster';

const findProcess = (state, node) => state.processes.find((p) => p.name === node.name);

const selectedNode = () => decodeName(getParam('node'));

function toggleSelected(name) {
  setParams({ node: name !== selectedNode() && encodeURIComponent(name) });
  document.querySelector('tr.chosen')?.scrollIntoView({ block: 'nearest' });
}

// replicaCard shows how many partitions have each number of replicas that count toward a quorum.
function replicaCard(nodes) {
  if (!nodes.copies) return null;
  const { full, quorum } = replicaCounts(nodes);
  const all = nodes.copies.reduce((a, b) => a + b, 0);
  const behind = membersOf(nodes).filter((n) => n.missed.count > 0).sort(compareNames);
  const levelOf = (n) => (n >= full && behind.length === 0 ? 'ok' : n >= quorum ? 'warn' : 'bad');
  let x = 0;
  const parts = nodes.copies.map((partitions, n) => ({ n, partitions })).filter((p) => p.partitions > 0).reverse();
  return h('section', { class: 'card', id: 'replicas' },
    h('h2', {}, 'Partitions by available replicas'),
    svg('svg', { class: 'share', width: '100%', height: 14, 'aria-hidden': 'true' }, parts.map(({ n, partitions }) => {
      const rect = svg('rect', { x: `${x}%`, width: `${(100 * partitions) / all}%`, height: 14, class: levelOf(n) });
      x += (100 * partitions) / all;
      return rect;
    })),
    h('ul', { class: 'legend' }, parts.map(({ n, partitions }) => h('li', {}, statusIcon(levelOf(n)),
      `${count(partitions)} with ${n >= full ? (full === 1 ? '1 replica' : `all ${full} replicas`) : `${n} of ${full}`}`,
      n < quorum && ': no quorum')),
    behind.map((n) => h('li', {}, statusIcon('warn'), `${n.name} has not received ${plural(n.missed.count, 'write')} yet`))),
    full > 1 && behind.length === 0 && silentMembers(nodes).length === 0 && h('p', { class: 'muted note' }, describeComparison(nodes)),
  );
}

function roundTripCard(nodes) {
  if (!nodes.round_trips) return null;
  return h('section', { class: 'card', id: 'round-trips' },
    h('h2', {}, 'Round trips between zones'),
    table(['Zones', 'Round trip'], nodes.round_trips.map((r) => [`${r.from || '(no zone)'} and ${r.to}`, latency(r.seconds)])));
}

function findingsCard(nodes) {
  return h('section', { class: 'card' },
    h('h2', {}, 'Diagnostics (starling doctor)'),
    h('ul', { class: 'findings' }, findingsOf(nodes).map((f) => h('li', {}, statusIcon(f.level), h('span', {},
      f.text, f.remedy && [': ', formatRemedy(f.remedy)], f.runbook && h('small', { title: 'The entry in docs/runbook.md that has the details' }, f.runbook))))));
}

function devAction(node, op, done, state) {
  return (event) => runAction(event.currentTarget, async () => {
    await post(`/dev/${op}/${encodeURIComponent(node.name)}`, { timeout: 60000 });
    showToast(`${node.name} ${done}`);
    await state.refresh();
  });
}

function actions(node, state) {
  const process = findProcess(state, node);
  if (!process) return null;
  const button = (op, word, done, name) => h('button', { class: name, onclick: devAction(node, op, done, state), 'aria-label': `${word} ${node.name}`, 'data-op': op }, word);
  if (process.state === 'down') return button('restart', 'Start', 'is ready');
  return [
    process.state === 'paused' ? button('resume', 'Resume', 'was resumed') : button('pause', 'Pause', 'is paused'),
    button('restart', 'Restart', 'is ready'),
    button('kill', 'Kill', 'was killed', 'danger'),
  ];
}

function nodeRow(node, state) {
  const { level, word } = state.isStale ? { level: 'off', word: `was ${nodeStatus(node).word}` } : nodeStatus(node);
  const hints = node.missed;
  const paused = findProcess(state, node)?.state === 'paused';
  const cell = (label, ...content) => h('td', { 'data-label': label }, content);
  return h('tr', { class: node.name === selectedNode() && 'chosen', 'data-node': node.name, 'data-level': level },
    h('th', { scope: 'row' }, statusIcon(level), node.name, node.name === state.nodes.node && h('small', { title: 'This node serves the page' }, 'this node')),
    cell('State', paused ? 'paused' : word),
    state.zones && cell('Zone', node.zone ?? '–'),
    cell('Partitions', count(node.partitions)),
    cell('Pending hints', hints.count > 0 ? `${count(hints.count)} (${bytes(hints.bytes)})` : '–'),
    cell('Version', node.version ?? '–'),
    cell('Client address', node.client_addr ?? '–'),
    state.nodes.dev && h('td', { class: 'actions' }, actions(node, state)),
  );
}

function nodeTable(state) {
  const heads = ['Node', 'State', state.zones && 'Zone', 'Partitions', 'Pending hints', 'Version', 'Client address'].filter(Boolean);
  return h('section', { class: 'card wide' },
    h('h2', {}, 'Nodes'),
    h('table', { class: 'rows' },
      h('thead', {}, h('tr', {}, heads.map((head) => h('th', { scope: 'col' }, head)), state.nodes.dev && h('td', {}))),
      h('tbody', {}, [...state.nodes.nodes].sort(compareNames).map((n) => nodeRow(n, state)))));
}

export function view(state) {
  const { nodes } = state;
  const { level, title: head, text } = clusterHealth(nodes, state.isStale);
  state.zones = nodes.nodes.some((n) => n.zone);
  return [
    h('section', { class: `verdict ${level}` }, statusIcon(level), h('div', {}, h('h1', {}, head), h('p', {}, text))),
    h('div', { class: 'pair', hidden: state.isStale },
      h('section', { class: 'card center' }, ring(nodes, { selected: selectedNode(), onSelect: toggleSelected }),
        h('p', { class: 'muted' }, 'Each arc is a node. Its length shows the node’s share of the partitions.')),
      h('div', { class: 'stack' }, findingsCard(nodes), replicaCard(nodes), buildRebuildCard(nodes), rebalanceCard(nodes.change), roundTripCard(nodes), buildLinkCard(nodes))),
    buildFaultCard(state),
    nodeTable(state),
    resourcesCard(state),
  ];
}

// rebalanceCard shows the progress of the current rebalancing, if there is one.
export function rebalanceCard(now) {
  if (!now) return null;
  const done = now.replicas - now.replicas_left;
  const left = now.seconds_left ?? 0;
  return h('section', { class: 'card' },
    h('h2', {}, 'Rebalancing'),
    h('p', {}, `${now.what}, running for ${duration(now.seconds)}: ${{ copy: 'the new replicas are copying their data', paused: 'paused', catch_up: 'the replicas are catching up' }[now.phase] ?? now.phase}.`),
    h('progress', { max: now.replicas, value: done, 'aria-label': 'Replicas copied' }),
    h('p', { class: 'muted' }, `${count(now.replicas_left)} of ${plural(now.replicas, 'replica')} left`,
      now.bytes_left > 0 && `, ${bytes(now.bytes_left)} to fetch`, left > 0 && `, about ${duration(left)}`, '.'),
    now.waits_for?.map((w) => h('p', {}, statusIcon('warn'), ` ${w.node} ${w.why}, for ${duration(w.seconds)}`)));
}
