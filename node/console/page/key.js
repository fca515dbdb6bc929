import { get, nameOf, pathOf } from './api.js';
import { ago, bytes, h } from './dom.js';
import { list } from './health.js';
import { mark } from './icons.js';
import { decode, preview } from './value.js';

export const title = 'Key';

let shown = { path: '', told: null, held: new Map(), print: '' };

const printOf = (told) => told.preference.map((p) => [p.node, p.alive, p.hash, p.error].join()).join(';');

export async function load(state) {
  const path = state.route[1];
  if (!path) return;
  const told = await get(`/explain/${path}`);
  const print = printOf(told);
  if (path === shown.path && print === shown.print) {
    shown.told = told;
    return;
  }
  // A token that may not read raw replicas, such as a read-only token, gets only the data from /explain.
  const held = new Map();
  await Promise.all(told.preference.filter((p) => p.alive && !p.error && (p.owner || p.hash)).map(async (p) => {
    try {
      held.set(p.node, await get(`/node/${encodeURIComponent(p.node)}/replica/${path}?values=true`));
    } catch { /* the node's column falls back to the data from /explain */ }
  }));
  shown = { path, told, held, print };
}

const dotOf = (dot) => `${dot.actor}:${dot.counter}`;

const kinds = { tombstone: 'deleted', total: 'part of a counter', end: 'expiry time', receipt: 'record of an increment' };

// columnsOf combines the responses of /explain and /replica into one column for each node that is a replica of the key
// or holds data for it.
function columnsOf({ told, held }) {
  return told.preference.filter((p) => p.owner || p.hash).map((p) => {
    const record = held.get(p.node)?.record ?? held.get(p.node)?.hints[0];
    return {
      ...p, clock: new Map(record?.clock.map((dot) => [dot.actor, dot.counter])), known: held.has(p.node),
      dots: new Map(record ? record.siblings.map((s) => [dotOf(s.dot), s]) : p.siblings?.map((s) => [s.dot, s])),
    };
  });
}

function holds(column, dot) {
  if (column.error || !column.alive) return h('td', { class: 'quiet' }, '?');
  if (column.dots.has(dot)) return h('td', {}, mark('ok'), ' present');
  const [actor, counter] = dot.split(':');
  if ((column.clock.get(actor) ?? 0) >= Number(counter)) return h('td', {}, mark('warn'), ' superseded');
  return h('td', {}, mark('bad'), ' missing');
}

function sibling(s) {
  if (s.kind !== 'value') return h('span', { class: 'quiet' }, kinds[s.kind] ?? s.kind);
  return s.value === undefined ? h('span', { class: 'quiet' }, 'a value') : preview(decode(s.value));
}

function table(columns) {
  const dots = new Map(columns.flatMap((c) => [...c.dots]));
  const actors = [...new Set(columns.flatMap((c) => [...c.clock.keys()]))].sort();
  const newest = (actor) => Math.max(...columns.map((c) => c.clock.get(actor) ?? 0));
  return h('div', { class: 'wide' }, h('table', { class: 'copies' },
    h('thead', {}, h('tr', {}, h('td', {}), columns.map((c) => h('th', { scope: 'col' }, c.node, h('small', {}, c.owner ? 'replica' : 'fallback'))))),
    h('tbody', {},
      [...dots].sort(([, a], [, b]) => new Date(b.modified ?? 0) - new Date(a.modified ?? 0)).map(([dot, s]) => h('tr', {},
        h('th', { scope: 'row' }, sibling(s), h('small', {}, [s.kind === 'value' && bytes(s.length), s.content_type, s.modified && ago(s.modified)].filter(Boolean).join(', '))),
        columns.map((c) => holds(c, dot)))),
      actors.map((actor) => h('tr', { class: 'clock' }, h('th', { scope: 'row' }, h('span', { class: 'quiet' }, 'vector clock entry '), h('code', { title: actor }, actor.slice(0, 6))),
        columns.map((c) => {
          const counter = c.clock.get(actor) ?? 0;
          return h('td', { class: c.known && counter < newest(actor) && 'behind' }, c.known ? counter : '?');
        }))))));
}

function summary(columns) {
  const owners = columns.filter((c) => c.owner);
  const silent = owners.filter((c) => c.error || !c.alive).map((c) => c.node);
  const behind = owners.filter((c) => c.behind && !silent.includes(c.node)).map((c) => c.node);
  const held = columns.some((c) => c.hash);
  if (!held) return { level: silent.length ? 'warn' : 'off', text: `No reachable replica has a value for this key. To see a set, hash or sorted set, use starling set, hash or zset.` };
  if (behind.length) return { level: 'warn', text: `${list(behind)} ${behind.length === 1 ? 'is' : 'are'} missing versions that other replicas have. Background repair will fix this; to repair now, run starling repair.` };
  if (silent.length) return { level: 'warn', text: `${list(silent)} ${silent.length === 1 ? 'is' : 'are'} not responding. The other replicas agree.` };
  return { level: 'ok', text: `${owners.length === 1 ? 'The only replica has the key' : `All ${owners.length} replicas agree`}.` };
}

function search(path) {
  const go = (event) => {
    event.preventDefault();
    const typed = new FormData(event.target).get('key');
    if (/^[^/]+\/./.test(typed)) location.hash = `#/key/${pathOf(typed)}`;
    else event.target.querySelector('.hint').textContent = 'Enter the key as bucket/key.';
  };
  return h('form', { class: 'search', onsubmit: go, role: 'search' },
    h('div', { 'data-keep': true, 'data-key': path }, h('label', {}, 'Key ', h('input', { name: 'key', value: nameOf(path), placeholder: 'bucket/key', size: 34, required: true, spellcheck: 'false', autocapitalize: 'off' })),
      h('button', { class: 'main' }, 'Look up'), h('span', { class: 'hint' })));
}

export function view(state) {
  const path = state.route[1];
  const head = [h('h1', {}, 'Replicas of a key'), search(path)];
  if (!path || shown.path !== path) return [...head, h('p', { class: 'quiet' }, path ? 'Querying the replicas …' : 'Shows which versions of a key each replica has, and which it is missing.')];
  const columns = columnsOf(shown);
  const { level, text } = summary(columns);
  return [...head, h('section', { class: 'card' },
    h('p', { class: 'line' }, mark(level), h('span', {}, text)),
    columns.some((c) => c.hash) && table(columns),
    h('p', { class: 'quiet' }, `Partition ${shown.told.partition}, replication factor ${shown.told.n}.`))];
}
