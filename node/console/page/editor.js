// @ts-check
// The form in which the user edits a value or merges siblings.
import { confirmAction } from './dialog.js';
import { h } from './dom.js';
import { findSyntaxError, formatJSON, isJSONType } from './json.js';
import { textOf } from './value.js';

/** @typedef {import('./versions.js').Value} Value */

export const maxEditableBytes = 250_000; // a browser needs many seconds to lay out a text area with megabytes

/** @param {Value} value */
export const isEditable = (value) => value.data.length <= maxEditableBytes && !value.headers['content-encoding'] && textOf(value.data) !== null;

let editorCount = 0;

// Editor holds the user's draft outside the document, so that the draft survives when the page is rebuilt.
export class Editor {
  id = `editor-${editorCount++}`;
  error = '';
  busy = false;

  /**
   * @param {Value | undefined} value the value to start from
   * @param {(data: Uint8Array, contentType: string) => Promise<void>} store its errors are shown in the form
   * @param {() => void} redraw
   */
  constructor(value, store, redraw) {
    this.store = store;
    this.redraw = redraw;
    this.original = (value && textOf(value.data)) ?? '';
    this.contentType = value?.headers['content-type'] ?? 'text/plain';
    const indented = formatJSON(this.original);
    this.wasJSON = indented !== null;
    this.wasCompact = this.wasJSON && !this.original.trim().includes('\n');
    this.initial = (this.wasCompact && indented) || this.original.replace(/\r\n?/g, '\n'); // a text area has only line feeds
    this.text = this.initial;
  }

  hasChanges() {
    return this.text !== this.initial;
  }

  // restoreLayout returns the draft without the changes that were made only to display it.
  restoreLayout() {
    if (!this.hasChanges()) return this.original;
    if (this.wasCompact) return formatJSON(this.text, { compact: true }) ?? this.text;
    return this.original.includes('\r\n') ? this.text.replaceAll('\n', '\r\n') : this.text;
  }

  async checkAndStore() {
    const syntaxError = findSyntaxError(this.text);
    if (syntaxError && isJSONType(this.contentType)) throw new Error(`This is not valid JSON: ${syntaxError}. Correct it, or change the content type.`);
    if (/[^ -\xff]/.test(this.contentType)) throw new Error('The content type has an invalid character. Enter a type such as text/plain.');
    // Many clients, including all Redis clients, store JSON without declaring it.
    if (syntaxError && this.wasJSON && !await confirmAction('Store text that is not JSON?', `The old value is JSON, but the new one is not: ${syntaxError}.`, 'Store anyway')) return;
    await this.store(new TextEncoder().encode(this.restoreLayout()), this.contentType.trim());
  }

  /** @param {Event} event */
  readForm(event) {
    const fields = new FormData(/** @type {HTMLFormElement} */ (event.currentTarget));
    this.text = String(fields.get('text'));
    this.contentType = String(fields.get('type'));
  }

  /** @param {Event} event */
  async submitForm(event) {
    event.preventDefault();
    this.readForm(event);
    this.error = '';
    this.busy = true;
    this.redraw();
    await this.checkAndStore().catch((error) => { this.error = error.message; });
    this.busy = false;
    this.redraw();
  }

  /**
   * @param {string} label
   * @param {HTMLElement[]} buttons
   */
  view(label, ...buttons) {
    const rows = Math.max(4, this.initial.split('\n', 20).length + 1);
    return h('form', { class: 'editor', oninput: this.readForm.bind(this), onsubmit: this.submitForm.bind(this) },
      h('div', { 'data-keep': true, 'data-key': `${this.id} ${label}` },
        h('label', {}, label, h('textarea', { name: 'text', rows, spellcheck: 'false', autocapitalize: 'off' }, this.text)),
        h('label', {}, 'Content type', h('input', { name: 'type', value: this.contentType, spellcheck: 'false', autocapitalize: 'off' }))),
      h('div', { role: 'alert' }, this.error && h('p', { class: 'notice bad' }, this.error)),
      h('div', { class: 'buttons' }, buttons, h('button', { class: 'main', 'data-op': 'store', disabled: this.busy }, 'Store')));
  }
}
