// @ts-check
// The Key page's actions on a whole key: editing its value, setting its TTL and deleting it.
import { post, request } from './api.js';
import { fetchValues } from './contents.js';
import { buildActionButton, confirmAction, promptFields, showToast } from './dialog.js';
import { bytes, h } from './dom.js';
import { Editor, isEditable, maxEditableBytes } from './editor.js';
import { decodeKeyPath, splitPath } from './names.js';
import { equalBytes } from './value.js';
import { ChangedError, deriveValue, fetchVersion, replaceValues } from './versions.js';

/** @typedef {{ draw: () => void, refresh: () => Promise<void> }} State */
/** @typedef {{ data: Uint8Array }[]} Values */

/** @type {{ path: string, editor: Editor } | null} */
let editing = null;

/** @param {import('./versions.js').Version} version */
function checkEditable({ values }) {
  if (values.length > 1) throw new Error('The key has siblings. Resolve them instead.');
  if (!values.every(isEditable)) throw new Error(`Only uncompressed text of up to ${bytes(maxEditableBytes)} can be edited here. Use starling get and starling put.`);
}

/**
 * createEditor returns an editor whose draft replaces a version. If the key has changed by then, the editor shows an error
 * and the page shows the new values, which the next attempt replaces.
 * @param {State} state
 * @param {import('./versions.js').Version} version
 * @param {() => void} onStored
 * @param {Parameters<typeof replaceValues>[2]} [options]
 */
export function createEditor(state, version, onStored, options) {
  checkEditable(version);
  let seen = version;
  return new Editor(version.values[0], async (data, contentType) => {
    try {
      const count = await replaceValues(seen, (values) => deriveValue(values, data, contentType), options);
      showToast(count > 1 ? 'Stored as a sibling, because another client wrote to the key concurrently' : `Stored ${decodeKeyPath(seen.path)}`, count > 1);
    } catch (error) {
      if (!(error instanceof ChangedError)) throw error;
      seen = error.version;
      await state.refresh();
      throw new Error(`${error.message} Its current state is shown above. Press Store again to replace it.`, { cause: error });
    }
    onStored();
    await state.refresh();
  }, state.draw);
}

/** @type {(state: State, path: string) => Promise<void>} */
async function startEditing(state, path) {
  editing = { path, editor: createEditor(state, await fetchVersion(path), () => { editing = null; }) };
  state.draw();
  document.querySelector('textarea')?.focus();
}

/**
 * hasChanged reports whether a key has other values than those that the user has seen.
 * @type {(path: string, seen: Values) => Promise<boolean>}
 */
async function hasChanged(path, seen) {
  const [bucket, name] = splitPath(path);
  const { values = [], error } = /** @type {{ values?: Values, error?: unknown }} */ (await fetchValues({ bucket, name }));
  if (error) throw error;
  return values.length !== seen.length || values.some((v, i) => !equalBytes(v.data, seen[i].data));
}

/** @type {(state: State, path: string, seen: Values) => void} */
function promptTTL(state, path, seen) {
  let wasWarned = false;
  promptFields(`Set the TTL of ${decodeKeyPath(path)}`, [{ label: 'A duration such as 90s, 30m or 48h, or never' }], async (/** @type {string} */ ttl) => {
    if (!wasWarned && await hasChanged(path, seen)) {
      wasWarned = true;
      throw new Error('Nothing was stored, because the key has changed since you opened this form. Press Store again to set the TTL anyway.');
    }
    await post(`/expire/${path}`, { body: JSON.stringify({ ttl: ttl.trim() }) }).catch((error) => {
      // The node's message explains the JSON of the request, which the user has not written.
      throw error.code === 'bad_request' ? new Error('Enter a duration from 1 second to 10 years, such as 90s, 36h or 30d, or never.') : error;
    });
    await state.refresh();
  });
}

/** @type {(path: string, seen: Values) => Promise<void>} */
async function deleteKey(path, seen) {
  const name = decodeKeyPath(path);
  if (!await confirmAction(`Delete ${name}?`, 'This permanently deletes all values and collections of the key. Only a backup can bring them back.', 'Delete')) return;
  if (await hasChanged(path, seen) && !await confirmAction(`${name} has changed`, 'Another client has written to the key since you saw its value.', 'Delete anyway')) return;
  await request('DELETE', `/kv/${path}?items=true`, { timeout: 75000 }); // a node works on a large collection for up to a minute
  showToast(`Deleted ${name}`);
  if (editing?.path === path) editing = null;
  location.hash = `#/data/${path.split('/')[0]}`;
}

/** @type {(state: State, path: string, contents: { values?: Values, absent?: boolean }) => HTMLElement} */
export function buildKeyActions(state, path, { values, absent }) {
  return h('span', { id: 'key-actions' },
    (absent || values?.length === 1) && editing?.path !== path && buildActionButton({ 'data-op': 'edit' }, absent ? 'Create value' : 'Edit value', () => startEditing(state, path)),
    values && [
      buildActionButton({ 'data-op': 'ttl' }, 'Set TTL …', () => promptTTL(state, path, values)),
      buildActionButton({ 'data-op': 'delete-key', class: 'danger' }, 'Delete key …', () => deleteKey(path, values)),
    ]);
}

/** @type {(state: State, path: string) => HTMLElement | null} */
export function buildEditorCard(state, path) {
  if (editing?.path !== path) return null;
  const cancel = () => {
    editing = null;
    state.draw();
  };
  return h('section', { class: 'card' }, editing.editor.view('New value', h('button', { type: 'button', onclick: cancel }, 'Cancel')));
}
