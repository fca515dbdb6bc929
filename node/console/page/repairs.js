import { get, post, nameOf } from './api.js';
import { ask, attempt, say } from './dialog.js';
import { chart, roomFor } from './chart.js';
import { change } from './cluster.js';
import { ago, bytes, count, h, plural, span } from './dom.js';
import { compareNames, list } from './health.js';
import { mark } from './icons.js';
import { bins, follow } from './history.js';

export const title = 'Healing';

const shownRecords = 100;

let read = null;
let apart = new Map(); // by node: what is in quarantine
let print = '';

export async function load(state) {
  const full = state.nodes.nodes.filter((n) => n.repairs?.quarantined > 0);
  const now = full.map((n) => `${n.name} ${n.repairs.quarantined}`).join();
  const [pages] = await Promise.all([
    now === print ? null : Promise.all(full.map(async (n) => [n.name, await get(`/node/${encodeURIComponent(n.name)}/quarantine?limit=${shownRecords}`)])),
    follow(),
  ]);
  if (pages) [apart, print] = [new Map(pages), now];
}

// debts sums up what is owed to each node, by whoever owes it.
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
      ...past, title: 'Writes that nodes missed and have yet to get', width, format: count, read, choose,
      lines: [{ name: 'hints', points: past.list.map((b) => [b.time, b.owed]) }],
    }),
    owed.length > 0 && h('section', { class: 'card wide', id: 'owed' }, h('h2', {}, 'By node'),
      rows(['For', 'Writes', 'Size', 'Oldest', 'Kept by'], owed.map((o) => [o.node, count(o.count), bytes(o.bytes), span(o.oldest), list(o.by.sort())]))),
  ];
}

async function compare(state) {
  const up = state.nodes.nodes.filter((n) => n.member && n.silent === undefined);
  await Promise.all(up.map((n) => post(`/node/${encodeURIComponent(n.name)}/repair`)));
  say(`${plural(up.length, 'node')} compare their replicas`);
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
    h('div', { class: 'head' }, h('h2', {}, 'Replicas that differed, since the start of each node'),
      h('button', { onclick: (event) => attempt(event.currentTarget, () => compare(state)) }, 'Compare all now')),
    rows(['Node', 'Found', 'Healed', 'Healed by reads', 'All found equal', 'Asked for'], told.map(({ name, repairs }) => [
      name, count(repairs.found), count(repairs.healed), count(repairs.read_repairs),
      repairs.oldest_clean_seconds === null ? 'not yet' : `${span(repairs.oldest_clean_seconds)} ago`, runOf(repairs.run),
    ])));
}

const reasons = { waits: 'waits', maybe_deleted: 'may have been deleted since', not_owner: 'the node does not own it' };

function decide(state, node, record, op) {
  const path = `${encodeURIComponent(record.bucket)}/${record.key}`;
  const item = record.item_kind ? `&item_kind=${record.item_kind}&item=${encodeURIComponent(record.item)}` : '';
  const name = nameOf(path);
  return (event) => attempt(event.currentTarget, async () => {
    if (op === 'discard' && !await ask(`Discard ${name}?`, `What ${node} has in quarantine of ${name} is gone then. If no other node holds it, it is lost for good.`, 'Discard')) return;
    await post(`/node/${encodeURIComponent(node)}/quarantine/${op}/${path}?hash=${record.hash}${item}`);
    say(`${name} is ${op === 'discard' ? 'discarded' : 'restored where nothing newer stands'}`);
    print = '';
    await state.refresh();
  });
}

function quarantine(state) {
  const all = [...apart].flatMap(([node, page]) => page.records.map((record) => ({ node, record })));
  const total = [...apart.values()].reduce((sum, page) => sum + page.total, 0);
  return h('section', { class: 'card wide' }, h('h2', {}, 'Quarantine'),
    all.length === 0 ? h('p', { class: 'quiet' }, 'Nothing. If the disk of a node is set back, what it held waits here for a decision.') : [
      rows(['Key', 'Node', 'Why', 'Since', ''], all.map(({ node, record }) => [
        [nameOf(`${record.bucket}/${record.key}`), record.item_kind && h('small', {}, `${record.item_kind}: ${nameOf(record.item)}`)],
        node, reasons[record.why] ?? record.why, record.since ? ago(record.since) : '–',
        h('span', { class: 'actions' }, h('button', { onclick: decide(state, node, record, 'restore') }, 'Restore'),
          h('button', { class: 'danger', onclick: decide(state, node, record, 'discard') }, 'Discard')),
      ])),
      total > all.length && h('p', { class: 'quiet' }, `The first ${count(all.length)} of ${count(total)}. For all: `, h('code', {}, 'starling quarantine')),
    ]);
}

export function view(state) {
  return [h('h1', {}, 'Healing'), change(state.nodes.change), hints(state, roomFor(1)), differences(state), quarantine(state)];
}
