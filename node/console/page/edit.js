// @ts-check
// The Key page's actions on a whole key: editing its value, setting its TTL and deleting it.
import { post, request } from './api.js';
import { refreshListing } from './data.js';
import { buildActionButton, confirmAction, promptFields, showToast } from './dialog.js';
import { bytes, h } from './dom.js';
import { Editor, isEditable, maxEditableBytes } from './editor.js';
import { decodeKeyPath } from './names.js';
import { deriveValue, fetchVersion, replaceValues } from './versions.js';

/** @typedef {{ draw: () => void, refresh: () => Promise<void> }} State */

/** @type {{ path: string, editor: Editor } | null} */
let editing = null;

/** @param {import('./versions.js').Version} version */
export function checkEditable({ values }) {
  if (values.length > 1) throw new Error('The key has siblings. Resolve them instead.');
  if (!values.every(isEditable)) throw new Error(`Only uncompressed text of up to ${bytes(maxEditableBytes)} can be edited here. Use starling get and starling put.`);
}

/** @type {(state: State, path: string) => Promise<void>} */
async function startEditing(state, path) {
  const opened = await fetchVersion(path);
  checkEditable(opened);
  let { etag } = opened;
  /** @type {(data: Uint8Array, contentType: string) => Promise<void>} */
  const store = async (data, contentType) => {
    const version = await fetchVersion(path); // the expiry time can change without the ETag
    if (version.etag !== etag) {
      ({ etag } = version);
      await state.refresh();
      throw new Error('Nothing was stored, because the key has changed since you began to edit it. Its current state is shown above. Press Store again to replace it.');
    }
    const count = await replaceValues(version, deriveValue(version.values, data, contentType), etag ? { 'If-Match': etag } : { 'If-None-Match': '*' });
    showToast(count > 1 ? 'Stored as a sibling, because another client wrote to the key concurrently' : `Stored ${decodeKeyPath(path)}`, count > 1);
    editing = null;
    refreshListing();
    await state.refresh();
  };
  editing = { path, editor: new Editor(opened.values[0], store, state.draw) };
  state.draw();
  document.querySelector('textarea')?.focus();
}

/** @type {(state: State, path: string) => void} */
function promptTTL(state, path) {
  promptFields(`Set the TTL of ${decodeKeyPath(path)}`, [{ label: 'A duration such as 90s, 30m or 48h, or never' }], async (/** @type {string} */ ttl) => {
    await post(`/expire/${path}`, { body: JSON.stringify({ ttl: ttl.trim() }) });
    refreshListing();
    await state.refresh();
  });
}

/** @param {string} path */
async function deleteKey(path) {
  const name = decodeKeyPath(path);
  if (!await confirmAction(`Delete ${name}?`, 'This permanently deletes all values and collections of the key. Only a backup can bring them back.', 'Delete')) return;
  await request('DELETE', `/kv/${path}?items=true`, { timeout: 75000 }); // a node works on a large collection for up to a minute
  showToast(`Deleted ${name}`);
  if (editing?.path === path) editing = null;
  refreshListing();
  location.hash = `#/data/${path.split('/')[0]}`;
}

/** @type {(state: State, path: string, contents: { values?: unknown[], absent?: boolean }) => HTMLElement} */
export function buildKeyActions(state, path, { values, absent }) {
  return h('span', { id: 'key-actions' },
    (absent || values?.length === 1) && editing?.path !== path && buildActionButton({ 'data-op': 'edit' }, absent ? 'Create value' : 'Edit value', () => startEditing(state, path)),
    values && [
      buildActionButton({ 'data-op': 'ttl' }, 'Set TTL …', () => promptTTL(state, path)),
      buildActionButton({ 'data-op': 'delete-key', class: 'danger' }, 'Delete key …', () => deleteKey(path)),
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
