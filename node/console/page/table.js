// Tables, and paging through rows that the node returns in parts.
import { count, h } from './dom.js';
import { silentMembers } from './health.js';
import { statusIcon } from './icons.js';
import { percentEncode } from './names.js';
import { getParam, route, setParams } from './route.js';
import { bytesOf } from './value.js';

export const pageSize = 50;

// A listing returns empty parts while it passes over keys that are deleted or do not match. The search for one page of rows
// pauses when it has reached both of these limits.
const maxRequests = 10;
const maxSearchTime = 3000; // milliseconds

// table builds a table whose first column names the rows. On a narrow screen, each row becomes a paragraph.
export const table = (heads, body) => h('table', { class: 'rows' },
  h('thead', {}, h('tr', {}, heads.map((head) => h('th', { scope: 'col' }, head)))),
  h('tbody', {}, body.map((cells) => h('tr', { 'data-row': typeof cells[0] === 'string' && cells[0] }, cells.map((cell, i) => (i === 0 ? h('th', { scope: 'row' }, cell) : h('td', { 'data-label': heads[i] || null }, cell)))))));

// silentNodes lists the nodes whose data a table lacks. silent gives the reason by node name.
export const silentNodes = (silent, consequence) => Object.entries(silent ?? {}).map(([name, why]) => h('p', { class: 'line note' }, statusIcon('warn'), h('span', { class: 'name' }, `${name} ${consequence}: ${why}`)));

// buildMissingNotes lists the members that sent no report, below a card that is built from the reports.
export const buildMissingNotes = (nodes) => silentNodes(Object.fromEntries(silentMembers(nodes).map((n) => [n.name, n.silent])), 'is not included');

// pageControls shows which rows are in view, with buttons that set a parameter of the address to previous or next. Either is
// undefined if there is no such page. total is the number of all rows, if it is known.
export function pageControls({ param, offset, shown, total, previous, next, previousWord = 'Previous', busy = false }, ...buttons) {
  const button = (op, word, position) => h('button', {
    disabled: busy || position === undefined, 'data-op': op,
    onclick: (event) => {
      const card = event.currentTarget.closest('.card');
      setParams({ [param]: position, whole: '', part: '' });
      if (card.getBoundingClientRect().top < 0) card.scrollIntoView();
    },
  }, word);
  return h('div', { class: 'paging' },
    h('span', { class: 'muted' }, busy ? 'Loading …' : shown > 0 && `${count(offset + 1)}–${count(offset + shown)}${total === undefined ? '' : ` of ${count(total)}`}`),
    (previous !== undefined || next !== undefined) && [
      button('previous', previousWord, previous), button('next', shown === pageSize || next === undefined ? 'Next' : 'Search further', next),
    ], buttons);
}

// encodeCursor percent-encodes the field next of a response.
export const encodeCursor = (next) => (next === undefined ? undefined : percentEncode(bytesOf(next)));

// Pager fetches the page of rows that a parameter of the address selects. The parameter holds a position of the form
// OFFSET.SKIP.CURSOR: the number of earlier rows, and how many of them are in the part that begins at the cursor.
//
// fetchPart takes a percent-encoded cursor, which is empty at first, and resolves to { rows, next }. The last part has no next.
export class Pager {
  rows = [];
  offset = 0;
  turn = 0; // counts the loads, so that a slow one cannot replace the result of a later one

  constructor(param, fetchPart, redraw) {
    Object.assign(this, { param, fetchPart, redraw });
  }

  // isComplete reports whether the current page holds all rows that there are.
  isComplete() {
    return !this.position && !this.busy && !this.error && this.next === undefined;
  }

  async load() {
    const turn = ++this.turn;
    Object.assign(this, { position: getParam(this.param), busy: true, error: null });
    const page = await this.fetchPage(() => turn === this.turn);
    if (turn !== this.turn) return;
    Object.assign(this, page, { busy: false });
    if (page.next) sessionStorage.setItem(this.previousKey(page.next), this.position);
    this.redraw();
  }

  async fetchPage(isWanted) {
    const parsed = /^(\d{1,15})\.(\d{1,15})\.(.*)$/.exec(this.position) ?? [];
    const [offset, rows, started] = [Number(parsed[1] ?? 0), [], Date.now()];
    let [skip, after] = [Number(parsed[2] ?? 0), parsed[3] ?? ''];
    try {
      for (let i = 0; isWanted() && (i < maxRequests || Date.now() - started < maxSearchTime); i++) {
        const part = await this.fetchPart(after);
        const taken = part.rows.slice(skip, skip + pageSize - rows.length);
        rows.push(...taken);
        skip += taken.length;
        if (skip < part.rows.length) break;
        if (part.next === undefined) return { offset, rows, next: undefined };
        [skip, after] = [skip - part.rows.length, part.next];
      }
    } catch (error) {
      return { offset, rows, next: undefined, error };
    }
    return { offset, rows, next: `${offset + rows.length}.${skip}.${after}` };
  }

  // previousKey returns the key under which the tab remembers the page before a position. Cursors lead only forward.
  previousKey(position) {
    return `previous ${route.page}/${route.path} ${this.param}=${position}`;
  }

  // view shows the current page with the function show, or the text empty if there are no rows at all. The rows in first
  // precede those of the first page.
  view(show, empty, first = []) {
    if (this.position !== getParam(this.param)) this.load();
    const { param, offset, next, busy, error, position } = this;
    const rows = position ? this.rows : [...first, ...this.rows];
    const previous = position ? sessionStorage.getItem(this.previousKey(position)) : undefined;
    const nothing = this.isComplete() ? empty : next === undefined ? 'The search has reached the end.' : 'None were found so far, but the search is not finished.';
    return [
      h('div', {}, rows.length > 0 ? show(rows) : !busy && !error && h('p', { class: 'muted' }, nothing), error && h('p', { class: 'notice bad' }, error.message)),
      pageControls({
        param, offset, next, busy, shown: this.rows.length, total: next === undefined && !error ? offset + this.rows.length : undefined,
        previous: previous === null ? '' : previous, previousWord: previous === null ? 'First' : 'Previous',
      }, h('button', { disabled: busy, onclick: () => { this.load(); this.redraw(); }, 'data-op': 'reload' }, 'Reload')),
    ];
  }
}
