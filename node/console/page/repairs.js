import { get, post, nameOf } from './api.js';
import { ask, attempt, say } from './dialog.js';
import { chart, roomFor } from './chart.js';
import { change } from './cluster.js';
import { ago, bytes, count, h, plural, span } from './dom.js';
import { compareNames, list } from './health.js';
import { mark } from './icons.js';
import { bins, follow } from './history.js';

export const title = 'Repairs';

const shownRecords = 100;

let read = null;
let apart = new Map(); // the first page of quarantined records, by node name
let print = ''; // the nodes' quarantine counts at the last fetch; the records are fetched again when it changes

export async function load(state) {
  const full = state.nodes.nodes.filter((n) => n.repairs?.quarantined > 0);
  const now = full.map((n) => `${n.name} ${n.repairs.quarantined}`).join();
  const [pages] = await Promise.all([
    now === print ? null : Promise.all(full.map(async (n) => [n.name, await get(`/node/${encodeURIComponent(n.name)}/quarantine?limit=${shownRecords}`)])),
    follow(),
  ]);
  if (pages) [apart, print] = [new Map(pages), now];
}

// hintsByTarget sums the pending hints for each target node over all nodes that hold them.
function debts(nodes) {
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

const rows = (heads, body) => h('table', { class: 'rows' },
  h('thead', {}, h('tr', {}, heads.map((head) => h('th', { scope: 'col' }, head)))),
  h('tbody', {}, body.map((cells) => h('tr', { 'data-row': typeof cells[0] === 'string' && cells[0] }, cells.map((cell, i) => (i === 0 ? h('th', { scope: 'row' }, cell) : h('td', { 'data-label': heads[i] }, cell)))))));

function hints(state, width) {
  const owed = debts(state.nodes.nodes);
  const past = bins('', width / 3);
  const choose = (time) => { read = time; state.draw(); };
  return [
    chart({
      ...past, title: 'Pending hints: writes that a replica has missed', width, format: count, read, choose,
      lines: [{ name: 'hints', points: past.list.map((b) => [b.time, b.owed]) }],
    }),
    owed.length > 0 && h('section', { class: 'card wide', id: 'owed' }, h('h2', {}, 'Pending hints by node'),
      rows(['Target node', 'Writes', 'Size', 'Oldest', 'Held by'], owed.map((o) => [o.node, count(o.count), bytes(o.bytes), span(o.oldest), list(o.by.sort())]))),
  ];
}

async function compare(state) {
  const up = state.nodes.nodes.filter((n) => n.member && n.silent === undefined);
  await Promise.all(up.map((n) => post(`/node/${encodeURIComponent(n.name)}/repair`)));
  say(`Started a repair on ${plural(up.length, 'node')}`);
  await state.refresh();
}

function runOf(run) {
  if (!run) return '–';
  if (run.error) return [mark('warn'), ` ${run.error}`];
  return run.ended ? `done, ${plural(run.keys, 'key')} differed` : `${count(run.done)} of ${count(run.total)}`;
}

function differences(state) {
  const told = state.nodes.nodes.filter((n) => n.repairs).sort(compareNames);
  return h('section', { class: 'card wide' },
    h('div', { class: 'head' }, h('h2', {}, 'Anti-entropy and read repair, since each node started'),
      h('button', { onclick: (event) => attempt(event.currentTarget, () => compare(state)) }, 'Repair all now')),
    rows(['Node', 'Differences found', 'Repaired', 'Read repairs', 'Last fully in sync', 'Manual repair'], told.map(({ name, repairs }) => [
      name, count(repairs.found), count(repairs.healed), count(repairs.read_repairs),
      repairs.oldest_clean_seconds === null ? 'not yet' : `${span(repairs.oldest_clean_seconds)} ago`, runOf(repairs.run),
    ])));
}

const reasons = { waits: 'waiting for the node to catch up', maybe_deleted: 'may have been deleted since', not_owner: 'the node is not a replica of this key' };

function decide(state, node, record, op) {
  const path = `${encodeURIComponent(record.bucket)}/${record.key}`;
  const item = record.item_kind ? `&item_kind=${record.item_kind}&item=${encodeURIComponent(record.item)}` : '';
  const name = nameOf(path);
  return (event) => attempt(event.currentTarget, async () => {
    if (op === 'discard' && !await ask(`Discard ${name}?`, `This deletes the quarantined copy of ${name} on ${node}. If no other node has the data, it is lost permanently.`, 'Discard')) return;
    await post(`/node/${encodeURIComponent(node)}/quarantine/${op}/${path}?hash=${record.hash}${item}`);
    say(`${name} was ${op === 'discard' ? 'discarded' : 'restored, unless a newer version exists'}`);
    print = '';
    await state.refresh();
  });
}

function quarantine(state) {
  const all = [...apart].flatMap(([node, page]) => page.records.map((record) => ({ node, record })));
  const total = [...apart.values()].reduce((sum, page) => sum + page.total, 0);
  return h('section', { class: 'card wide' }, h('h2', {}, 'Quarantine'),
    all.length === 0 ? h('p', { class: 'quiet' }, 'The quarantine is empty. If a node’s disk is rolled back, its records wait here until they are restored or discarded.') : [
      rows(['Key', 'Node', 'Reason', 'Since', ''], all.map(({ node, record }) => [
        [nameOf(`${record.bucket}/${record.key}`), record.item_kind && h('small', {}, `${record.item_kind}: ${nameOf(record.item)}`)],
        node, reasons[record.why] ?? record.why, record.since ? ago(record.since) : '–',
        h('span', { class: 'actions' }, h('button', { onclick: decide(state, node, record, 'restore') }, 'Restore'),
          h('button', { class: 'danger', onclick: decide(state, node, record, 'discard') }, 'Discard')),
      ])),
      total > all.length && h('p', { class: 'quiet' }, `Showing the first ${count(all.length)} of ${count(total)} records. To list all, run `, h('code', {}, 'starling quarantine')),
    ]);
}

export function view(state) {
  return [h('h1', {}, 'Repairs'), change(state.nodes.change), hints(state, roomFor(1)), differences(state), quarantine(state)];
}
