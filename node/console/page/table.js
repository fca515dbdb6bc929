// Tables, and paging through rows that the node returns in parts.
import { count, h } from './dom.js';
import { statusIcon } from './icons.js';

export const pageSize = 50;

// maxRequests limits the requests for one page of rows. A listing returns empty parts while it passes over deleted keys.
const maxRequests = 10;

// table builds a table whose first column names the rows. On a narrow screen, each row becomes a paragraph.
export const table = (heads, body) => h('table', { class: 'rows' },
  h('thead', {}, h('tr', {}, heads.map((head) => h('th', { scope: 'col' }, head)))),
  h('tbody', {}, body.map((cells) => h('tr', { 'data-row': typeof cells[0] === 'string' && cells[0] }, cells.map((cell, i) => (i === 0 ? h('th', { scope: 'row' }, cell) : h('td', { 'data-label': heads[i] || null }, cell)))))));

// silentNodes lists the nodes whose data a table lacks. silent gives the reason by node name.
export const silentNodes = (silent, consequence) => Object.entries(silent ?? {}).map(([name, why]) => h('p', { class: 'line note' }, statusIcon('warn'), h('span', { class: 'name' }, `${name} ${consequence}: ${why}`)));

// pageControls shows which rows are in view, with buttons that call move with the offset of another page. known is the
// number of rows fetched so far, and more says whether others may follow.
export function pageControls({ offset, known, more = false, busy = false, move }, ...buttons) {
  const end = Math.min(offset + pageSize, known);
  const full = end === offset + pageSize;
  return h('div', { class: 'paging' },
    h('span', { class: 'muted' }, busy ? 'Loading …' : end > offset && `${count(offset + 1)}–${count(end)}${more ? '' : ` of ${count(known)}`}`),
    (offset > 0 || known > end || more) && [
      h('button', { disabled: busy || offset === 0, onclick: () => move(offset - pageSize), 'data-op': 'previous' }, 'Previous'),
      h('button', { disabled: busy || (known <= end && !more), onclick: () => move(full ? end : offset), 'data-op': 'next' }, full || !more || busy ? 'Next' : 'Search further'),
    ], buttons);
}

// Pager fetches rows as the user pages through them, and keeps them until the user reloads. fetchPart takes a cursor,
// which is undefined at first, and resolves to { rows, next }. The last part has no next.
export class Pager {
  constructor(fetchPart, redraw) {
    Object.assign(this, { fetchPart, redraw });
    this.reload();
  }

  reload(offset = 0) {
    Object.assign(this, { rows: [], next: undefined, more: true });
    return this.move(offset);
  }

  // refresh fetches the rows again after a change, and stays as close to the current page as it can.
  async refresh() {
    await this.moving;
    await this.reload(this.offset);
    if (this.offset > 0 && this.rows.length <= this.offset) this.move(pageSize * Math.max(0, Math.ceil(this.rows.length / pageSize) - 1));
  }

  move(offset) {
    this.moving = this.fetchPage(offset);
    return this.moving;
  }

  async fetchPage(offset) {
    Object.assign(this, { offset, busy: true, error: null });
    queueMicrotask(this.redraw);
    try {
      for (let i = 0; i < maxRequests && this.more && this.rows.length <= offset + pageSize; i++) {
        const { rows, next } = await this.fetchPart(this.next);
        Object.assign(this, { rows: this.rows.concat(rows), next, more: next !== undefined });
      }
    } catch (error) {
      this.error = error;
    }
    this.busy = false;
    this.redraw();
  }

  // view shows the current page with the function show, or the text empty if there are no rows.
  view(show, empty) {
    const rows = this.rows.slice(this.offset, this.offset + pageSize);
    return [
      h('div', {}, rows.length > 0 ? show(rows) : !this.more && h('p', { class: 'muted' }, empty), this.error && h('p', { class: 'notice bad' }, this.error.message)),
      pageControls({ offset: this.offset, known: this.rows.length, more: this.more && !this.error, busy: this.busy, move: (offset) => this.move(offset) },
        h('button', { disabled: this.busy, onclick: () => this.reload(), 'data-op': 'reload' }, 'Reload')),
    ];
  }
}
