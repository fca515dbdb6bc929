import { get } from './api.js';
import { buildComparison } from './compare.js';
import { refreshListing } from './data.js';
import { buildActionButton, confirmAction, showToast } from './dialog.js';
import { ago, bytes, h, plural } from './dom.js';
import { Editor, isEditable } from './editor.js';
import { checkAddressable, decodeKeyPath, splitPath } from './names.js';
import { deriveValue, fetchVersion, replaceValues } from './versions.js';

export const title = 'Siblings';

let keys = null;
let current = null; // the selected key's version
let loadedVisit = 0;
let merge = null; // the editor, and the index of the value that it started from

const normalizePath = (path) => splitPath(path).join('/');

export async function load(state) {
  keys = (await get('/siblings')).siblings;
  const { visit, route } = state;
  if (visit === loadedVisit) return;
  const [bucket, name] = splitPath(route[1]);
  [bucket, name].forEach(checkAddressable);
  if (name) await openKey(state, `${bucket}/${name}`);
  loadedVisit = visit;
}

async function openKey(state, path) {
  const version = await fetchVersion(path);
  const isUnchanged = current?.path === path && current.etag === version.etag;
  current = version;
  scrollTo(0, 0); // the values appear above the list of keys
  if (!isUnchanged) startMerge(state, current.values.findIndex(isEditable));
}

// startMerge fills the editor with one sibling. Only the application knows how to combine them: a union, for example,
// would bring removed items back.
function startMerge(state, index) {
  const store = (data, contentType) => replaceSiblings(state, deriveValue(current.values, data, contentType),
    merge.editor.hasChanges() ? 'the merged value' : `value ${index + 1}, which you have not changed`);
  merge = index < 0 ? null : { index, editor: new Editor(current.values[index], store, state.draw) };
}

async function restartMerge(state, index) {
  if (merge.editor.hasChanges() && !await confirmAction('Discard your changes?', `The merged value will start again from value ${index + 1}.`, 'Discard')) return;
  startMerge(state, index);
  state.draw();
  document.querySelector('textarea').focus();
}

async function replaceSiblings(state, value, description) {
  const version = current;
  const name = decodeKeyPath(version.path);
  if (!await confirmAction(`Replace ${plural(version.values.length, 'value')} of ${name}?`, `The key ${name} will hold only ${description}. The other values will be deleted permanently.`, 'Replace')) return;
  const left = await replaceValues(version, value);
  refreshListing();
  if (left > 1) {
    showToast(`${name} has ${left} values, because another client wrote to it concurrently`, true);
    await openKey(state, version.path);
  } else {
    showToast(`${name} has one value`);
    location.hash = '#/siblings';
  }
  await state.refresh();
}

function mergeCard(state) {
  const { path, values } = current;
  const heading = h('h2', {}, h('a', { class: 'name', href: `#/key/${path}` }, decodeKeyPath(path)));
  if (values.length < 2) return h('section', { class: 'card' }, heading, h('p', { class: 'muted' }, 'This key has no siblings anymore.'));
  return h('section', { class: 'card', 'data-key': path }, heading,
    buildComparison(values, values.map((v, i) => [
      h('strong', {}, `Value ${i + 1}`),
      h('p', { class: 'muted' }, [bytes(v.data.length), v.headers['content-type'], v.headers['content-encoding'], ago(v.modified), v.expires !== Infinity && `expires ${new Date(v.expires).toLocaleString()}`].filter(Boolean).join(', ')),
      h('div', {}, buildActionButton({}, 'Keep this one', () => replaceSiblings(state, v, `value ${i + 1} of ${values.length}`)),
        isEditable(v) && buildActionButton({ 'data-op': 'start-merge' }, 'Edit this one', () => restartMerge(state, i))),
    ])),
    merge && h('div', { class: 'merge' }, merge.editor.view(`Merged value, starting from value ${merge.index + 1}`)));
}

export function view(state) {
  const selected = normalizePath(state.route[1]);
  return [
    h('h1', {}, 'Keys with siblings'),
    h('p', { class: 'muted' }, 'Siblings are conflicting values from concurrent writes, where neither client had seen the other’s value. All are kept until a write replaces them.'),
    h('div', { class: 'stack' },
      current?.path === selected && mergeCard(state),
      h('section', { class: 'card' }, keys === null ? h('p', { class: 'muted' }, 'Loading …')
        : keys.length === 0 ? h('p', { class: 'muted' }, 'No keys have siblings.')
          : h('ul', { class: 'keys-list' }, keys.map((k) => {
            const path = `${encodeURIComponent(k.bucket)}/${k.key}`;
            return h('li', {}, h('a', { href: `#/siblings/${path}`, 'aria-current': normalizePath(path) === selected && 'true' }, decodeKeyPath(path)), h('span', { class: 'muted' }, `${k.values} values, ${ago(k.since)}`));
          })))),
  ];
}
