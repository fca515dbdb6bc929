// The card of the Cluster page that shows each node's disk, memory and connections, and that compacts nodes.
import { get, nodePath, post } from './api.js';
import { bytes, count, h } from './dom.js';
import { compareNames, respondingMembers } from './health.js';
import { statusIcon } from './icons.js';
import { table } from './table.js';

const compactionPoll = 1000; // milliseconds between requests for the state of a compaction

const compactions = new Map(); // the state of each compaction that this tab has requested, by node name
let compacting = false;

// compactNode starts a full compaction, and resolves to its result.
async function compactNode(name) {
  const started = await (await post(nodePath(name, '/compact'))).json();
  let latest = started;
  while (latest.running) {
    await new Promise((resolve) => { setTimeout(resolve, compactionPoll); });
    latest = await get(nodePath(name, '/compact'));
  }
  return latest.bytes_before === started.bytes_before ? latest : { error: 'the node restarted during the compaction' };
}

// compact compacts one node at a time, so that the other replicas of each key stay fast.
async function compact(names, state) {
  compacting = true;
  for (const name of names) compactions.set(name, { waiting: true });
  for (const name of names) {
    compactions.set(name, { running: true });
    state.draw();
    compactions.set(name, await compactNode(name).catch((error) => ({ error: error.message })));
  }
  compacting = false;
  await state.refresh();
}

function compactionText(result) {
  if (!result) return null;
  if (result.error) return [statusIcon('bad'), ` ${result.error}`];
  if (result.skipped) return 'skipped: little data is obsolete';
  if (result.waiting || result.running) return result.running ? 'compacting …' : 'waiting';
  return `freed ${bytes(Math.max(0, result.bytes_before - result.bytes_after))}`;
}

function resourceRow(node, state) {
  const machine = node.repairs?.machine;
  const used = machine?.resources; // absent if the node is down
  const low = machine?.disk_free_bytes < machine?.disk_least_bytes;
  return [
    node.name,
    used ? bytes(used.disk_used_bytes) : '–',
    machine ? [low && [statusIcon('bad'), ' '], bytes(machine.disk_free_bytes), used?.disk_total_bytes > 0 && ` of ${bytes(used.disk_total_bytes)}`] : '–',
    used ? bytes(used.memory_bytes) : '–',
    used ? `${count(used.http_connections)} HTTP, ${count(used.redis_connections)} Redis` : '–',
    h('span', { class: 'outcome' }, h('span', { class: 'muted' }, compactionText(compactions.get(node.name)) ?? (!used && 'not responding')),
      used && h('button', { disabled: compacting, 'aria-label': `Compact ${node.name}`, onclick: () => compact([node.name], state) }, 'Compact')),
  ];
}

export function resourcesCard(state) {
  const names = respondingMembers(state.nodes).map((n) => n.name);
  return h('section', { class: 'card wide', id: 'resources' },
    h('div', { class: 'head' }, h('h2', {}, 'Disk, memory and connections'),
      h('button', { disabled: compacting, title: 'Frees the space of deleted data, on one node at a time', onclick: () => compact(names, state) }, 'Compact all')),
    table(['Node', 'Data on disk', 'Disk free', 'Memory', 'Connections', ''], [...state.nodes.nodes].sort(compareNames).map((n) => resourceRow(n, state))));
}
