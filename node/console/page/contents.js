// The part of the Key page that shows a key as clients read it: its values, expiry time and collections.
import { get, request } from './api.js';
import { buildComparison } from './compare.js';
import { bytes, count, duration, h, plural } from './dom.js';
import { buildAddButton, buildItemActions } from './items.js';
import { decodeName, percentEncode, printable } from './names.js';
import { preview } from './preview.js';
import { getParam, setParams } from './route.js';
import { encodeCursor, Pager, pageSize, table } from './table.js';
import { bytesOf } from './value.js';

const maxValue = 2000; // maximum number of bytes shown of a value until the user asks for all
const maxCell = 300; // maximum number of bytes shown in a table cell
const maxFields = 20; // maximum number of fields shown for a stream entry until the user asks for all

const cell = (text) => preview(bytesOf(text), maxCell);

// keepScoreDigits is a reviver for JSON.parse. A score may have more digits than a JavaScript number can hold.
const keepScoreDigits = (name, value, context) => (name === 'score' && typeof value === 'number' ? context?.source ?? String(value) : value);

// fetchItems reads from the route of a set, hash or sorted set.
async function fetchItems(kind, { bucket, name }, query) {
  const { items, next } = JSON.parse(await (await request('GET', `/${kind}/${bucket}/${name}?${query}`)).text(), keepScoreDigits);
  return { rows: kind === 'hash' ? Object.entries(items) : items, next: encodeCursor(next) };
}

// readItems returns a function that fetches a part of a set, hash or sorted set.
const readItems = (kind, query = '') => (key, after) => fetchItems(kind, key, `limit=${2 * pageSize}${query}${after && `&after=${after}`}`);

// readLines returns a function that fetches a part of a key in the export format, which also covers lists and streams.
const readLines = (type, toRows) => async ({ bucket, name }, after = '') => {
  const { lines, next } = await get(`/export/${bucket}?key=${name}&type=${type}&after=${after}`);
  return { rows: lines.flatMap(toRows), next: encodeCursor(next) };
};

const fieldName = (name) => (name.startsWith('base64:') ? { base64: name.slice('base64:'.length) } : name);

function entryFields({ id, fields }) {
  const shown = getParam('entry') === id ? fields.length / 2 : Math.min(fields.length / 2, maxFields);
  const pairs = Array.from({ length: shown }, (_, i) => [h('dt', {}, cell(fields[2 * i])), h('dd', {}, cell(fields[2 * i + 1]))]);
  return [h('dl', {}, pairs), fields.length > 2 * shown && h('button', { 'data-op': 'all-fields', onclick: () => setParams({ entry: id }) }, `Show ${plural(fields.length / 2 - shown, 'more field')}`)];
}

// readGroup fetches the next consumer group. An export line holds at most 1,000 of a group's pending entries, and further
// lines repeat the group, so this function adds up their counts.
async function readGroup(key, after) {
  const read = readLines('group', (line) => [line.group]);
  let { rows: [group], next } = await read(key, after);
  if (!group) return { rows: [] };
  let pending = group.pending?.length ?? 0;
  for (let lines = 1; next !== undefined; lines++) {
    if (lines === 20) return { rows: [{ ...group, pending: `at least ${count(pending)}` }], next };
    const part = await read(key, next);
    if (JSON.stringify(part.rows[0]?.name) !== JSON.stringify(group.name)) break;
    pending += part.rows[0].pending?.length ?? 0;
    next = part.next;
  }
  return { rows: [{ ...group, pending: count(pending) }], next };
}

// sections describes the tables of the page. kind is the collection that a key must have for the table to appear. In a
// table that can be edited, item returns a row's name and its value or score.
const sections = [
  { kind: 'set', title: 'Set', unit: 'member', heads: ['Member'], read: readItems('set'), cells: (member) => [cell(member)], item: (member) => [member] },
  { kind: 'hash', title: 'Hash', unit: 'field', heads: ['Field', 'Value'], read: readItems('hash'), cells: ([name, value]) => [cell(fieldName(name)), cell(value)], item: ([name, value]) => [fieldName(name), value] },
  { kind: 'zset', title: 'Sorted set', unit: 'member', heads: ['Member', 'Score'], read: readItems('zset', '&by=score'), cells: (m) => [cell(m.item), m.score], item: (m) => [m.item, m.score] },
  { kind: 'list', title: 'List', heads: ['Index', 'Element'], read: readLines('list', ({ list }) => list.elements.map((e, i) => [list.index + i, e])), cells: ([i, e]) => [String(i), cell(e)] },
  { kind: 'stream', title: 'Stream', heads: ['ID', 'Fields'], read: readLines('stream', ({ stream }) => stream.entries ?? []), cells: (e) => [e.id, entryFields(e)] },
  {
    kind: 'stream', param: 'groups', title: 'Consumer groups', heads: ['Group', 'Last delivered ID', 'Consumers', 'Pending entries'], read: readGroup,
    cells: (g) => [cell(g.name), g.last_delivered_id, count(g.consumers?.length ?? 0), g.pending],
  },
];

export const nameKind = (kind) => (kind === 'zset' ? 'sorted set' : kind);

// countItems returns the size of a collection as text. No route counts a list or stream, so it reads their first part.
export async function countItems(key, kind) {
  const { unit, read } = sections.find((s) => s.kind === kind);
  if (unit) return plural((await get(`/${kind}/${key.bucket}/${key.name}?count=true`)).count, unit);
  const { rows, next } = await read(key);
  return (next === undefined ? '' : 'at least ') + (kind === 'list' ? plural(rows.length, 'element') : plural(rows.length, 'entry', 'entries'));
}

// openCollections prepares the tables for the collections of the given kinds. It keeps those that are in the list opened, so
// that they are not fetched again.
export function openCollections(key, kinds, opened, redraw) {
  return sections.filter((s) => kinds.has(s.kind)).map((section) => {
    const found = opened.find((c) => c.section === section);
    if (found) return found;
    const collection = { section, path: `${key.bucket}/${key.name}` };
    collection.pager = new Pager(section.param ?? section.kind, async (after) => {
      if (section.unit && (after === '' || !collection.size)) collection.size = await countItems(key, section.kind);
      return section.read(key, after);
    }, redraw);
    collection.reload = () => {
      collection.size = '';
      return collection.pager.load();
    };
    collection.fetchItem = async (name) => (
      (await fetchItems(section.kind, key, `${section.kind === 'hash' ? 'field' : 'item'}=${percentEncode(name)}`)).rows.map(section.item)[0]);
    return collection;
  });
}

export function collectionCard(collection) {
  const { section, size, pager } = collection;
  const showRows = (rows) => (section.item
    ? table([...section.heads, ''], rows.map((row) => [...section.cells(row), buildItemActions(collection, section.item(row))]))
    : table(section.heads, rows.map(section.cells)));
  return h('section', { class: 'card items', 'data-kind': section.title },
    h('div', { class: 'head' }, h('h2', {}, section.title, size && h('small', {}, size)), section.item && buildAddButton(collection)),
    pager.view(showRows, 'There are none.'));
}

// fetchValues fetches a key's values, newest first, and its expiry time. It resolves to { error } if the read fails.
export async function fetchValues(key) {
  try {
    const [{ rows }, { expires }] = await Promise.all([readLines('value', (line) => line.values)(key), get(`/expire/${key.bucket}/${key.name}`)]);
    return { expires, values: rows.reverse().map((v) => ({ ...v, data: bytesOf(v.data) })) };
  } catch (error) {
    return error.code === 'not_found' ? { absent: true } : { error };
  }
}

const expiryText = (time) => `in ${duration((new Date(time) - Date.now()) / 1000)}, at ${new Date(time).toLocaleString()}`;

// labelValues returns the label of each of a key's values, by which it is shown whole or downloaded.
export const labelValues = (path, values) => values.map((_, i) => (
  { id: `value${i + 1}`, file: decodeName(path.slice(path.indexOf('/') + 1)).slice(0, 100) + (values.length > 1 ? `.value${i + 1}` : '') }));

function describeValue(value, keyExpires) {
  const text = (json) => json && printable(bytesOf(json));
  return [
    h('p', { class: 'muted' }, [bytes(value.data.length), text(value.content_type), text(value.content_encoding),
      value.expires && value.expires !== keyExpires && `expires ${expiryText(value.expires)}`].filter(Boolean).join(', ')),
    value.meta && h('dl', {}, Object.entries(value.meta).map(([name, v]) => [h('dt', {}, cell(name)), h('dd', {}, cell(v))])),
  ];
}

export function valuesCard(path, { values, expires, absent, error }) {
  if (error) return h('p', { class: 'notice bad' }, `The key cannot be read: ${error.message}`);
  if (absent) return h('section', { class: 'card', id: 'contents' }, h('p', { class: 'muted' }, 'This key does not exist. It was never written, was deleted or has expired.'));
  const expiry = expires ? `The key expires ${expiryText(expires)}.` : 'The key has no TTL.';
  if (values.length === 0) return h('p', { class: 'muted', id: 'contents' }, expiry);
  const labels = labelValues(path, values);
  return h('section', { class: 'card stack', id: 'contents' },
    h('div', { class: 'head' }, h('h2', {}, values.length > 1 ? `${values.length} siblings` : 'Value'), h('span', { class: 'muted' }, expiry)),
    values.length > 1 ? buildComparison(values, labels, values.map((v) => describeValue(v, expires)))
      : h('div', { class: 'values' }, h('article', {}, preview(values[0].data, maxValue, labels[0]), describeValue(values[0], expires))),
    values.length > 1 && h('p', {}, h('a', { href: `#/siblings/${path}` }, 'Resolve these siblings')));
}
