import { Feed, get } from './api.js';
import { buildComparison } from './compare.js';
import { fetchValues, labelValues } from './contents.js';
import { buildActionButton, confirmAction, showToast } from './dialog.js';
import { ago, bytes, h, plural } from './dom.js';
import { Editor, isEditable } from './editor.js';
import { checkAddressable, decodeKeyPath, percentEncode, shortenName, splitPath } from './names.js';
import { preview } from './preview.js';
import { route } from './route.js';
import { buildMissingNotes, encodeCursor, Pager } from './table.js';
import { bytesOf, equalBytes } from './value.js';
import { ChangedError, deriveValue, fetchVersion, replaceValues } from './versions.js';

export const title = 'Siblings';

const recent = new Feed(1, async () => (await get('/siblings')).siblings);
let search = { visit: -1, pager: null };
let current = null; // the selected key's version
let loadedVisit = -1;
let merge = null; // the editor, and the value that it started from
let warning = ''; // says how the selected key has changed since the user opened it

export async function load(state) {
  const { visit } = route;
  const [bucket, name] = splitPath(route.path);
  if (!name) return recent.update();
  if (visit === loadedVisit) return;
  [bucket, name].forEach(checkAddressable);
  const version = await fetchVersion(`${bucket}/${name}`);
  const isDraftOutdated = current?.path === version.path && current.etag !== version.etag && merge?.editor.hasChanges();
  await showVersion(state, version, isDraftOutdated ? 'The key has changed since you began to merge its values.' : '');
  loadedVisit = visit;
}

// showVersion displays a version with a warning, if there is one. It keeps a draft that the user has made for the same key.
async function showVersion(state, version, text) {
  // A read gives the time of a value only in whole seconds, so the order comes from the request that the Key page uses.
  const [bucket, name] = splitPath(version.path);
  const { values: newestFirst = [] } = await fetchValues({ bucket, name });
  const ranks = new Map(version.values.map((v) => [v, newestFirst.findIndex((other) => equalBytes(other.data, v.data))]));
  version.values.sort((a, b) => ranks.get(a) - ranks.get(b));
  const keepsDraft = current?.path === version.path && merge?.editor.hasChanges();
  [current, warning] = [version, text];
  if (!keepsDraft) startMerge(state, version.values.length > 1 && version.values.find(isEditable));
}

// startMerge fills the editor with one sibling. Only the application knows how to combine them: a union, for example,
// would bring removed items back.
function startMerge(state, value) {
  const store = (data, contentType) => replaceSiblings(state, (values) => deriveValue(values, data, contentType),
    merge.editor.hasChanges() ? 'the merged value' : `value ${numberOf(value)}, which you have not changed`);
  merge = value ? { value, editor: new Editor(value, store, state.draw) } : null;
}

// numberOf returns the number under which a sibling is shown, or 0 if the key has lost it.
const numberOf = (value) => current.values.findIndex((v) => v.dot === value.dot) + 1;

async function restartMerge(state, value) {
  if (merge.editor.hasChanges() && !await confirmAction('Discard your changes?', `The merged value will start again from value ${numberOf(value)}.`, 'Discard')) return;
  startMerge(state, value);
  state.draw();
  document.querySelector('textarea').focus();
}

async function replaceSiblings(state, buildValue, description) {
  const [version, { visit }] = [current, route];
  const name = decodeKeyPath(version.path);
  const isConfirmed = version.values.length === 0 ? confirmAction(`Create ${name} again?`, `The key has been deleted or has expired. It will hold ${description}.`, 'Create')
    : confirmAction(`Replace ${plural(version.values.length, 'value')} of ${name}?`, `The key ${name} will hold only ${description}. The other values will be deleted permanently.`, 'Replace');
  if (!await isConfirmed) return;
  const showChange = async (changed, text) => {
    showToast(text, true);
    if (visit === route.visit) await showVersion(state, changed, `${text} Its current state is shown below.`);
    state.draw();
  };
  let left;
  try {
    left = await replaceValues(version, buildValue);
  } catch (error) {
    if (!(error instanceof ChangedError)) throw error;
    return showChange(error.version, error.message);
  }
  if (current === version) merge = null;
  if (left > 1) return showChange(await fetchVersion(version.path), `${name} has ${left} values, because another client wrote to it concurrently.`);
  showToast(`${name} has one value`);
  if (visit === route.visit) location.hash = '#/siblings';
}

function mergeCard(state) {
  const { path, values } = current;
  const labels = labelValues(path, values);
  const details = values.map((v, i) => [
    h('p', { class: 'muted' }, [bytes(v.data.length), v.headers['content-type'], v.headers['content-encoding'], ago(v.modified), v.expires !== Infinity && `expires ${new Date(v.expires).toLocaleString()}`].filter(Boolean).join(', ')),
    h('div', {}, buildActionButton({ 'data-op': 'keep' }, 'Keep this one', () => replaceSiblings(state, (latest) => latest.find(({ dot }) => dot === v.dot), `value ${i + 1} of ${values.length}`)),
      isEditable(v) && buildActionButton({ 'data-op': 'start-merge' }, 'Edit this one', () => restartMerge(state, v))),
  ]);
  return h('section', { class: 'card stack', id: 'conflict', 'data-key': path },
    h('h2', {}, h('a', { class: 'name', href: `#/key/${path}` }, decodeKeyPath(path))),
    h('p', { class: 'notice warn', role: 'alert', hidden: !warning }, warning),
    h('div', {}, values.length > 1 ? buildComparison(values, labels, details) : [
      h('p', { class: 'muted' }, values.length === 0 ? 'This key does not exist.' : 'This key has no siblings, but only this value:'),
      values.length === 1 && h('div', { class: 'values' }, h('article', {}, preview(values[0].data, 2000, labels[0]))),
    ]),
    merge && h('div', { class: 'merge' }, merge.editor.view(numberOf(merge.value) ? `Merged value, starting from value ${numberOf(merge.value)}` : 'Merged value')));
}

// createSearch returns a pager that looks for siblings in one bucket after another. The nodes remember only the conflicts
// that arose since they started, so only a search can tell that there are none. Its cursor is "bucket/key".
function createSearch(redraw) {
  let buckets;
  return new Pager('page', async (after) => {
    if (!buckets || !after) buckets = (await get('/buckets?usage=true')).buckets.filter((b) => b.policy !== 'lww').map((b) => b.bucket).sort();
    const [, from = '', cursor] = /^(.*?)%2F(.*)$/.exec(after) ?? [];
    const [bucket, following] = buckets.filter((name) => name >= decodeURIComponent(from));
    if (!bucket) return { rows: [] };
    const { entries = [], next } = await get(`/kv/${bucket}?siblings=true&include=metadata${cursor && encodeURIComponent(bucket) === from ? `&after=${cursor}` : ''}`);
    return {
      rows: entries.map(({ key, values }) => ({ path: `${bucket}/${percentEncode(bytesOf(key))}`, values: values.length, since: values.map((v) => v.modified).sort().at(-1) })),
      next: next === undefined ? following && `${encodeURIComponent(following)}%2F` : `${encodeURIComponent(bucket)}%2F${encodeCursor(next)}`,
    };
  }, redraw);
}

function listCard(state) {
  if (search.visit !== route.visit) search = { visit: route.visit, pager: createSearch(state.draw) };
  const latest = (recent.value ?? []).map((k) => ({ ...k, path: splitPath(`${k.bucket}/${k.key}`).join('/') }));
  const showKeys = (keys) => h('ul', { class: 'keys-list' }, [...new Map(keys.map((k) => [k.path, k])).values()].map((k) => h('li', {},
    h('a', { class: 'name', href: `#/siblings/${k.path}` }, shortenName(decodeKeyPath(k.path))), h('span', { class: 'muted' }, `${k.values} values, ${ago(k.since)}`))));
  const missing = buildMissingNotes(state.nodes);
  search.isPartial ||= missing.length > 0;
  return h('section', { class: 'card', id: 'conflicts' },
    search.pager.view(showKeys, search.isPartial ? 'No siblings were found on the nodes that responded.' : 'No keys have siblings.', latest),
    recent.error && h('p', { class: 'notice bad' }, `New conflicts are not shown: ${recent.error.message}`), missing);
}

export function view(state) {
  const [, name] = splitPath(route.path);
  return [
    h('div', { class: 'head' }, h('h1', {}, name ? 'Siblings' : 'Keys with siblings'), name && h('a', { href: '#/siblings' }, 'All keys with siblings')),
    h('p', { class: 'muted' }, 'Siblings are conflicting values from concurrent writes, where neither client had seen the other’s value. All are kept until a write replaces them.'),
    !name ? listCard(state) : loadedVisit === route.visit ? mergeCard(state) : !state.pageError && h('p', { class: 'muted' }, 'Loading …'),
  ];
}
