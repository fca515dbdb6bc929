import { get, decodeKeyPath, encodeKeyPath } from './api.js';
import { ago, bytes, h } from './dom.js';
import { joinNames } from './health.js';
import { statusIcon } from './icons.js';
import { decodeBase64, preview } from './value.js';

export const title = 'Key';

let shown = { path: '', explanation: null, records: new Map(), fingerprint: '' };

const fingerprintOf = (explanation) => explanation.preference.map((p) => [p.node, p.alive, p.hash, p.error].join()).join(';');

export async function load(state) {
  const path = state.route[1];
  if (!path) return;
  const explanation = await get(`/explain/${path}`);
  const fingerprint = fingerprintOf(explanation);
  if (path === shown.path && fingerprint === shown.fingerprint) {
    shown.explanation = explanation;
    return;
  }
  // A token that may not read raw replicas, such as a read-only token, gets only the data from /explain.
  const records = new Map();
  await Promise.all(explanation.preference.filter((p) => p.alive && !p.error && (p.owner || p.hash)).map(async (p) => {
    try {
      records.set(p.node, await get(`/node/${encodeURIComponent(p.node)}/replica/${path}?values=true`));
    } catch { /* the node's column falls back to the data from /explain */ }
  }));
  shown = { path, explanation, records, fingerprint };
}

const dotOf = (dot) => `${dot.actor}:${dot.counter}`;

const kinds = { tombstone: 'deleted', total: 'part of a counter', end: 'expiry time', receipt: 'record of an increment' };

// columnsOf combines the responses of /explain and /replica into one column for each node that is a replica of the key
// or holds data for it.
function columnsOf({ explanation, records }) {
  return explanation.preference.filter((p) => p.owner || p.hash).map((p) => {
    const record = records.get(p.node)?.record ?? records.get(p.node)?.hints[0];
    return {
      ...p, clock: new Map(record?.clock.map((dot) => [dot.actor, dot.counter])), known: records.has(p.node),
      dots: new Map(record ? record.siblings.map((s) => [dotOf(s.dot), s]) : p.siblings?.map((s) => [s.dot, s])),
    };
  });
}

function versionCell(column, dot) {
  if (column.error || !column.alive) return h('td', { class: 'muted' }, '?');
  if (column.dots.has(dot)) return h('td', {}, statusIcon('ok'), ' present');
  const [actor, counter] = dot.split(':');
  if ((column.clock.get(actor) ?? 0) >= Number(counter)) return h('td', {}, statusIcon('warn'), ' superseded');
  return h('td', {}, statusIcon('bad'), ' missing');
}

function siblingLabel(s) {
  if (s.kind !== 'value') return h('span', { class: 'muted' }, kinds[s.kind] ?? s.kind);
  return s.value === undefined ? h('span', { class: 'muted' }, 'a value') : preview(decodeBase64(s.value));
}

function versionTable(columns) {
  const dots = new Map(columns.flatMap((c) => [...c.dots]));
  const actors = [...new Set(columns.flatMap((c) => [...c.clock.keys()]))].sort();
  const newest = (actor) => Math.max(...columns.map((c) => c.clock.get(actor) ?? 0));
  return h('div', { class: 'wide' }, h('table', { class: 'copies' },
    h('thead', {}, h('tr', {}, h('td', {}), columns.map((c) => h('th', { scope: 'col' }, c.node, h('small', {}, c.owner ? 'replica' : 'fallback'))))),
    h('tbody', {},
      [...dots].sort(([, a], [, b]) => new Date(b.modified ?? 0) - new Date(a.modified ?? 0)).map(([dot, s]) => h('tr', {},
        h('th', { scope: 'row' }, siblingLabel(s), h('small', {}, [s.kind === 'value' && bytes(s.length), s.content_type, s.modified && ago(s.modified)].filter(Boolean).join(', '))),
        columns.map((c) => versionCell(c, dot)))),
      actors.map((actor) => h('tr', { class: 'clock' }, h('th', { scope: 'row' }, h('span', { class: 'muted' }, 'vector clock entry '), h('code', { title: actor }, actor.slice(0, 6))),
        columns.map((c) => {
          const counter = c.clock.get(actor) ?? 0;
          return h('td', { class: c.known && counter < newest(actor) && 'behind' }, c.known ? counter : '?');
        }))))));
}

function summary(columns) {
  const owners = columns.filter((c) => c.owner);
  const unreachable = owners.filter((c) => c.error || !c.alive).map((c) => c.node);
  const behind = owners.filter((c) => c.behind && !unreachable.includes(c.node)).map((c) => c.node);
  const hasValue = columns.some((c) => c.hash);
  if (!hasValue) return { level: unreachable.length ? 'warn' : 'off', text: `No reachable replica has a value for this key. To see a set, hash or sorted set, use starling set, hash or zset.` };
  if (behind.length) return { level: 'warn', text: `${joinNames(behind)} ${behind.length === 1 ? 'is' : 'are'} missing versions that other replicas have. Background repair will fix this; to repair now, run starling repair.` };
  if (unreachable.length) return { level: 'warn', text: `${joinNames(unreachable)} ${unreachable.length === 1 ? 'is' : 'are'} not responding. The other replicas agree.` };
  return { level: 'ok', text: `${owners.length === 1 ? 'The only replica has the key' : `All ${owners.length} replicas agree`}.` };
}

function searchForm(path) {
  const submit = (event) => {
    event.preventDefault();
    const typed = new FormData(event.target).get('key');
    if (/^[^/]+\/./.test(typed)) location.hash = `#/key/${encodeKeyPath(typed)}`;
    else event.target.querySelector('.hint').textContent = 'Enter the key as bucket/key.';
  };
  return h('form', { class: 'search', onsubmit: submit, role: 'search' },
    h('div', { 'data-keep': true, 'data-key': path }, h('label', {}, 'Key ', h('input', { name: 'key', value: decodeKeyPath(path), placeholder: 'bucket/key', size: 34, required: true, spellcheck: 'false', autocapitalize: 'off' })),
      h('button', { class: 'main' }, 'Look up'), h('span', { class: 'hint' })));
}

export function view(state) {
  const path = state.route[1];
  const head = [h('h1', {}, 'Replicas of a key'), searchForm(path)];
  if (!path || shown.path !== path) return [...head, h('p', { class: 'muted' }, path ? 'Querying the replicas …' : 'Shows which versions of a key each replica has, and which it is missing.')];
  const columns = columnsOf(shown);
  const { level, text } = summary(columns);
  return [...head, h('section', { class: 'card' },
    h('p', { class: 'line' }, statusIcon(level), h('span', {}, text)),
    columns.some((c) => c.hash) && versionTable(columns),
    h('p', { class: 'muted' }, `Partition ${shown.explanation.partition}, replication factor ${shown.explanation.n}.`))];
}
