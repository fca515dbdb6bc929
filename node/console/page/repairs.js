import { get, nodePath, post } from './api.js';
import { confirmAction, runAction, showToast } from './dialog.js';
import { chart, chartWidth } from './chart.js';
import { rebalanceCard } from './cluster.js';
import { ago, bytes, count, h, plural, duration } from './dom.js';
import { compareNames, joinNames, respondingMembers, silentMembers } from './health.js';
import { statusIcon } from './icons.js';
import { aggregate, historyFeed, pointsOf } from './history.js';
import { decodeKeyPath } from './names.js';
import { buildRebuildCard } from './rebuild.js';
import { buildRepairLogCard, loadRepairLog } from './repairlog.js';
import { buildMissingNotes, table } from './table.js';

export const title = 'Repairs';

const shownRecords = 100;

let cursor = null;
let quarantined = new Map(); // the first page of quarantined records, by node name
let fingerprint = ''; // the nodes' quarantine counts at the last fetch; the records are fetched again when it changes

export async function load(state) {
  const affected = state.nodes.nodes.filter((n) => n.repairs?.quarantined > 0);
  const now = affected.map((n) => `${n.name} ${n.repairs.quarantined}`).join();
  const [pages] = await Promise.all([
    now === fingerprint ? null : Promise.all(affected.map(async (n) => [n.name, await get(nodePath(n.name, `/quarantine?limit=${shownRecords}`))])),
    historyFeed.update(),
    loadRepairLog(),
  ]);
  if (pages) [quarantined, fingerprint] = [new Map(pages), now];
}

// hintsByTarget sums the pending hints for each target node over all nodes that hold them.
function hintsByTarget(nodes) {
  const all = new Map();
  for (const n of nodes) {
    for (const hint of n.repairs?.hints ?? []) {
      if (hint.count === 0) continue;
      const sum = all.get(hint.node) ?? { node: hint.node, count: 0, bytes: 0, oldest: 0, by: [] };
      sum.count += hint.count;
      sum.bytes += hint.bytes;
      sum.oldest = Math.max(sum.oldest, hint.oldest_seconds);
      sum.by.push(n.name);
      all.set(hint.node, sum);
    }
  }
  return [...all.values()].sort((a, b) => b.count - a.count);
}

function hintsSection(state, width) {
  const pending = hintsByTarget(state.nodes.nodes);
  const history = aggregate('', width / 3);
  const onCursor = (time) => { cursor = time; state.draw(); };
  return [
    historyFeed.view(() => chart({
      ...history, title: 'Pending hints: writes that a replica has missed', width, format: count, integer: true, cursor, onCursor,
      lines: [{ name: 'hints', points: pointsOf(history, (b) => b.owed) }],
    })),
    silentMembers(state.nodes).length > 0 && h('div', {}, buildMissingNotes(state.nodes)),
    pending.length > 0 && h('section', { class: 'card wide', id: 'hints' }, h('h2', {}, 'Pending hints by node'),
      table(['Target node', 'Writes', 'Size', 'Oldest', 'Held by'], pending.map((o) => [o.node, count(o.count), bytes(o.bytes), duration(o.oldest), joinNames(o.by.sort())]))),
  ];
}

async function repairAll(state) {
  const up = respondingMembers(state.nodes);
  await Promise.all(up.map((n) => post(nodePath(n.name, '/repair'))));
  showToast(`Started a repair on ${plural(up.length, 'node')}`);
  await state.refresh();
}

function repairProgress(run) {
  if (!run) return '–';
  if (run.error) return [statusIcon('warn'), ` ${run.error}`];
  return run.ended ? `done, ${plural(run.keys, 'key')} differed` : `${count(run.done)} of ${count(run.total)}`;
}

function antiEntropyCard(state) {
  const reporting = state.nodes.nodes.filter((n) => n.repairs).sort(compareNames);
  return h('section', { class: 'card wide' },
    h('div', { class: 'head' }, h('h2', {}, 'Anti-entropy and read repair, since each node started'),
      h('button', { onclick: (event) => runAction(event.currentTarget, () => repairAll(state)) }, 'Repair all now')),
    table(['Node', 'Differences found', 'Repaired', 'Read repairs', 'Last fully in sync', 'Manual repair'], reporting.map(({ name, repairs }) => [
      name, count(repairs.found), count(repairs.healed), count(repairs.read_repairs),
      repairs.oldest_clean_seconds === null ? 'not yet' : `${duration(repairs.oldest_clean_seconds)} ago`, repairProgress(repairs.run),
    ])), buildMissingNotes(state.nodes));
}

const reasons = { waits: 'waiting for the node to catch up', maybe_deleted: 'may have been deleted since', not_owner: 'the node is not a replica of this key' };

function quarantineAction(state, node, record, op) {
  const path = `${encodeURIComponent(record.bucket)}/${record.key}`;
  const item = record.item_kind ? `&item_kind=${record.item_kind}&item=${encodeURIComponent(record.item)}` : '';
  const name = decodeKeyPath(path);
  return (event) => runAction(event.currentTarget, async () => {
    if (op === 'discard' && !await confirmAction(`Discard ${name}?`, `This deletes the quarantined copy of ${name} on ${node}. If no other node has the data, it is lost permanently.`, 'Discard')) return;
    await post(nodePath(node, `/quarantine/${op}/${path}?hash=${record.hash}${item}`));
    showToast(`${name} was ${op === 'discard' ? 'discarded' : 'restored, unless a newer version exists'}`);
    fingerprint = '';
    await state.refresh();
  });
}

function describeEmptyQuarantine(nodes) {
  if (nodes.nodes.some((n) => n.repairs?.quarantined > 0)) return 'The quarantined records have not been read yet.';
  return `The quarantine is empty${silentMembers(nodes).length > 0 ? ' on the nodes that respond' : ''}. If a node’s disk is rolled back, its records wait here until they are restored or discarded.`;
}

function quarantineCard(state) {
  const all = [...quarantined].flatMap(([node, page]) => page.records.map((record) => ({ node, record })));
  const total = [...quarantined.values()].reduce((sum, page) => sum + page.total, 0);
  return h('section', { class: 'card wide' }, h('h2', {}, 'Quarantine'),
    all.length === 0 ? h('p', { class: 'muted' }, describeEmptyQuarantine(state.nodes)) : [
      table(['Key', 'Node', 'Reason', 'Since', ''], all.map(({ node, record }) => [
        [decodeKeyPath(`${record.bucket}/${record.key}`), record.item_kind && h('small', {}, `${record.item_kind}: ${decodeKeyPath(record.item)}`)],
        node, reasons[record.why] ?? record.why, record.since ? ago(record.since) : '–',
        h('span', { class: 'actions' }, h('button', { onclick: quarantineAction(state, node, record, 'restore') }, 'Restore'),
          h('button', { class: 'danger', onclick: quarantineAction(state, node, record, 'discard') }, 'Discard')),
      ])),
      total > all.length && h('p', { class: 'muted' }, `Showing the first ${count(all.length)} of ${count(total)} records. To list all, run `, h('code', {}, 'starling quarantine')),
    ], buildMissingNotes(state.nodes));
}

export function view(state) {
  return [h('h1', {}, 'Repairs'), buildRebuildCard(state.nodes), rebalanceCard(state.nodes.change), buildRepairLogCard(), hintsSection(state, chartWidth(1)), antiEntropyCard(state), quarantineCard(state)];
}
