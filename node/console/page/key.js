import { get, nodePath } from './api.js';
import { collectionCard, fetchValues, openCollections, valuesCard } from './contents.js';
import { ago, bytes, h, plural } from './dom.js';
import { buildEditorCard, buildKeyActions } from './edit.js';
import { joinNames } from './health.js';
import { statusIcon } from './icons.js';
import { checkAddressable, decodeKeyPath, parseTyped, percentEncode, splitPath } from './names.js';
import { preview } from './preview.js';
import { drawKeyRing } from './ring.js';
import { route } from './route.js';
import { buildTraceCard } from './trace.js';
import { decodeBase64 } from './value.js';

export const title = 'Key';

let shown = { visit: -1, explanation: null, records: new Map(), fingerprint: '', contents: {}, collections: [] };

const fingerprintOf = (explanation) => explanation.preference.map((p) => [p.node, p.alive, p.hash, p.error].join()).join(';');

const hasData = (replica) => replica.hash || replica.collections;

// fetchRecords returns each node's record of the key. A token that may not read raw replicas, such as a read-only token,
// gets none, and the page then falls back to the data from /explain.
async function fetchRecords(path, explanation) {
  const records = new Map();
  await Promise.allSettled(explanation.preference.filter((p) => p.alive && !p.error && (p.owner || p.hash)).map(async (p) => {
    records.set(p.node, await get(nodePath(p.node, `/replica/${path}?values=true`)));
  }));
  return records;
}

const hasExpired = (time) => Boolean(time) && new Date(time) < Date.now();

export async function load(state) {
  const [bucket, name] = splitPath(route.path);
  if (bucket && !name) location.replace(`#/data/${bucket}`);
  if (!name) return;
  [bucket, name].forEach(checkAddressable);
  const [path, { visit }] = [`${bucket}/${name}`, route];
  const explanation = await get(`/explain/${path}`);
  const kinds = new Set(explanation.preference.flatMap((p) => p.collections ?? []).filter((c) => c.records > 0 && !c.expired).map((c) => c.kind));
  const fingerprint = `${fingerprintOf(explanation)} ${[...kinds]}`;
  const same = visit === shown.visit;
  let { records, contents } = shown;
  if (!same || fingerprint !== shown.fingerprint || contents.error || hasExpired(contents.expires)) {
    [records, contents] = await Promise.all([fetchRecords(path, explanation), fetchValues({ bucket, name })]);
  }
  const collections = openCollections({ bucket, name }, kinds, same ? shown.collections : [], state.draw);
  shown = { visit, explanation, records, fingerprint, contents, collections };
}

const dotOf = (dot) => `${dot.actor}:${dot.counter}`;

const kinds = { tombstone: 'deleted', total: 'part of a counter', end: 'expiry time', receipt: 'record of an increment' };

// columnsOf combines the responses of /explain and /replica into one column for each node that is a replica of the key
// or holds data for it.
function columnsOf({ explanation, records }) {
  return explanation.preference.filter((p) => p.owner || hasData(p)).map((p) => {
    const record = records.get(p.node)?.record ?? records.get(p.node)?.hints[0];
    return {
      ...p, clock: new Map(record?.clock.filter(isWrite).map((dot) => [dot.actor, dot.counter])),
      known: records.has(p.node), actor: record?.mine?.actor,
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
  if (s.value === undefined) return h('span', { class: 'muted' }, 'a value');
  s.data ??= decodeBase64(s.value); // a large value is too slow to decode for each draw
  return preview(s.data, 120);
}

// collectionRows shows how many records each node stores for each collection. A list or stream packs many elements into one.
function collectionRows(columns, differ) {
  const kindsHeld = new Set(columns.flatMap((c) => c.collections ?? []).map((c) => c.kind));
  return [...kindsHeld].map((kind) => h('tr', {}, h('th', { scope: 'row' }, h('span', { class: 'muted' }, kind)), columns.map((c) => {
    if (c.error || !c.alive) return h('td', { class: 'muted' }, '?');
    const held = c.collections?.find((collection) => collection.kind === kind);
    return h('td', {}, statusIcon(differ.includes(kind) ? 'warn' : 'ok'), ' ', held?.expired ? 'expired' : plural(held?.records ?? 0, 'record'));
  })));
}

// isWrite is false for the markers in a version vector, whose very large counters hold times.
function isWrite(dot) {
  return dot.counter <= Number.MAX_SAFE_INTEGER;
}

// labelActor names an entry of the version vector. A replica remembers only its latest actor for a key, so the entries
// that it wrote before a restart may have no node name.
function labelActor(actor, columns) {
  const node = columns.find((c) => c.actor === actor)?.node;
  return [h('span', { class: 'muted' }, 'version vector entry '), h('code', { title: `Actor ${actor}` }, node ?? actor.slice(0, 6))];
}

function versionTable(columns, differ) {
  const dots = new Map(columns.flatMap((c) => [...c.dots]));
  const actors = [...new Set(columns.flatMap((c) => [...c.clock.keys()]))].sort();
  const newest = (actor) => Math.max(...columns.map((c) => c.clock.get(actor) ?? 0));
  return h('div', { class: 'wide' }, h('table', { class: 'copies' },
    h('thead', {}, h('tr', {}, h('td', {}), columns.map((c) => h('th', { scope: 'col' }, c.node, h('small', {}, c.owner ? 'replica' : 'fallback'))))),
    h('tbody', {},
      [...dots].sort(([, a], [, b]) => new Date(b.modified ?? 0) - new Date(a.modified ?? 0)).map(([dot, s]) => h('tr', {},
        h('th', { scope: 'row' }, siblingLabel(s), h('small', {}, [s.kind === 'value' && bytes(s.length), s.content_type, s.modified && ago(s.modified)].filter(Boolean).join(', '))),
        columns.map((c) => versionCell(c, dot)))),
      collectionRows(columns, differ),
      actors.map((actor) => h('tr', { class: 'clock' }, h('th', { scope: 'row' }, labelActor(actor, columns)),
        columns.map((c) => {
          const counter = c.clock.get(actor) ?? 0;
          return h('td', { class: c.known && counter < newest(actor) && 'behind' }, c.known ? counter : '?');
        }))))));
}

function summary(columns, differ) {
  const owners = columns.filter((c) => c.owner);
  const unreachable = owners.filter((c) => c.error || !c.alive).map((c) => c.node);
  const behind = owners.filter((c) => c.behind && !unreachable.includes(c.node)).map((c) => c.node);
  if (!columns.some(hasData)) return { level: unreachable.length ? 'warn' : 'off', text: 'No reachable replica has data for this key.' };
  if (behind.length) return { level: 'warn', text: `${joinNames(behind)} ${behind.length === 1 ? 'is' : 'are'} missing versions that other replicas have. Background repair will fix this; to repair now, run starling repair.` };
  if (differ.length) return { level: 'warn', text: `The replicas differ in the key’s ${joinNames(differ)}. This is normal while clients write to it. Otherwise, background repair will fix it.` };
  if (unreachable.length) return { level: 'warn', text: `${joinNames(unreachable)} ${unreachable.length === 1 ? 'is' : 'are'} not responding. The other replicas agree.` };
  return { level: 'ok', text: `${owners.length === 1 ? 'The only replica has the key' : `All ${owners.length} replicas agree`}.` };
}

function searchForm(path) {
  const submit = (event) => {
    event.preventDefault();
    const [bucket, ...rest] = new FormData(event.target).get('key').split('/');
    const name = percentEncode(parseTyped(rest.join('/')));
    const inBucket = encodeURIComponent(bucket.trim());
    event.target.querySelector('.hint').textContent = inBucket ? '' : 'Enter a bucket, or a key as bucket/key.';
    if (inBucket) location.hash = name ? `#/key/${inBucket}/${name}` : `#/data/${inBucket}`;
  };
  return h('form', { class: 'search', onsubmit: submit, role: 'search' },
    h('div', { 'data-keep': true, 'data-key': path }, h('label', {}, 'Key ', h('input', { name: 'key', value: decodeKeyPath(path), placeholder: 'bucket/key, or bucket', size: 34, required: true, spellcheck: 'false', autocapitalize: 'off' })),
      h('button', { class: 'main' }, 'Look up'), h('span', { class: 'hint' })));
}

export function view(state) {
  const [bucket, name] = splitPath(route.path);
  const path = name && `${bucket}/${name}`;
  const head = [h('div', { class: 'head' }, h('h1', {}, 'Key'), path && h('a', { class: 'name', href: `#/data/${bucket}` }, `All keys in ${decodeKeyPath(bucket)}`)),
    h('div', { class: 'head' }, searchForm(path), shown.visit === route.visit && buildKeyActions(state, path, shown.contents))];
  if (!path) return [...head, h('p', { class: 'muted' }, 'Shows a key’s values and collections, and which versions each replica has. Type \\xFF for a byte that is not text.')];
  if (shown.visit !== route.visit) return [...head, !state.pageError && h('p', { class: 'muted' }, 'Querying the replicas …')];
  const columns = columnsOf(shown);
  const differ = shown.explanation.collections_differ ?? [];
  const { level, text } = summary(columns, differ);
  return [
    ...head, valuesCard(path, shown.contents), buildEditorCard(state, path), ...shown.collections.map(collectionCard),
    h('div', { class: 'pair' },
      h('section', { class: 'card center' }, state.nodes.copies && drawKeyRing(state.nodes, shown.explanation.partition, columns),
        h('p', { class: 'muted note' }, `The key hashes to partition ${shown.explanation.partition} (the dot). Its replicas are numbered in order of preference.`,
          columns.some((c) => !c.owner) && ' Dashed lines lead to fallback nodes.')),
      h('section', { class: 'card' },
        h('h2', {}, 'Replicas'),
        h('p', { class: 'line' }, statusIcon(level), h('span', {}, text)),
        columns.some(hasData) && versionTable(columns, differ),
        h('p', { class: 'muted' }, `Partition ${shown.explanation.partition}, replication factor ${shown.explanation.n}.`))),
    buildTraceCard(state, path, shown.explanation.n),
  ];
}
