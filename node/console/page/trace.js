// @ts-check
// The Key page's card that sends a traced read or write, and shows its timeline.
import { get, request } from './api.js';
import { buildActionButton, showToast } from './dialog.js';
import { h, plural } from './dom.js';
import { createEditor } from './edit.js';
import { compareNames } from './health.js';
import { statusIcon } from './icons.js';
import { fetchVersion } from './versions.js';
import { buildWaterfall, describeQuorum, describeWait, findEnd, formatTime } from './waterfall.js';

/** @typedef {{ nodes: { node: string }, draw: () => void, refresh: () => Promise<void> }} State */

const maxPolls = 70; // each waits for a second, and a request lasts at most a minute

// TraceCard holds the options, the draft and the latest trace of one key.
class TraceCard {
  options = { r: '', w: '', sloppy: '' };
  /** @type {import('./editor.js').Editor | null} */
  editor = null;
  /** @type {import('./waterfall.js').Timeline | null} */
  timeline = null;
  traceID = '';
  failure = '';
  isWaiting = false;
  showsLateWork = false;

  /**
   * @param {State} state
   * @param {string} path
   */
  constructor(state, path) {
    this.state = state;
    this.path = path;
  }

  /**
   * sendTraced is like request, but adds the chosen options, and shows the trace even if the request fails.
   * @type {typeof request}
   */
  sendTraced = async (method, target, options) => {
    const { r, w, sloppy } = this.options;
    const query = new URLSearchParams(Object.entries({ trace: 'true', sloppy, ...(method === 'GET' ? { r } : { w }) }).filter(([, value]) => value));
    Object.assign(this, { isWaiting: true, traceID: '' });
    this.state.draw();
    const outcome = await request(method, `${target}${target.includes('?') ? '&' : '?'}${query}`, options).catch((error) => error);
    this.traceID = outcome.headers?.get('X-Starling-Trace') ?? '';
    this.failure = outcome.message ?? '';
    Object.assign(this, { isWaiting: false, timeline: null });
    if (this.traceID) this.followTrace(this.traceID).catch((error) => showToast(`The trace cannot be read: ${error.message}`, true));
    if (outcome instanceof Error) throw outcome;
    return outcome;
  };

  /**
   * followTrace shows a trace immediately, and updates it until late replies, hints and read repair are in.
   * @param {string} id
   */
  async followTrace(id) {
    for (let poll = 0; poll < maxPolls; poll++) {
      const timeline = await get(`/traces/${encodeURIComponent(id)}?wait=${poll > 0 ? '1s' : '0'}`);
      if (id !== this.traceID) return;
      this.timeline = timeline;
      this.state.draw();
      if (timeline.complete) return;
    }
  }

  async traceRead() {
    try {
      await (await this.sendTraced('GET', `/kv/${this.path}`)).body?.cancel();
    } catch (error) {
      if (!this.traceID) throw error;
    }
  }

  async startWrite() {
    // Without a read quorum, one replica's version is the best that the write can replace.
    const read = (/** @type {string} */ path) => fetchVersion(path).catch(() => fetchVersion(path, '?r=1'));
    // A condition would add a read to the trace, and fail without a read quorum.
    this.editor = createEditor(this.state, await read(this.path), () => this.closeEditor(), { read, send: this.sendTraced, isConditional: false });
    this.state.draw();
  }

  closeEditor() {
    this.editor = null;
    this.state.draw();
  }

  /**
   * @param {'r' | 'w' | 'sloppy'} name
   * @param {string[]} values
   */
  buildOption(name, values) {
    const onchange = (/** @type {{ target: HTMLSelectElement }} */ event) => { this.options[name] = event.target.value; };
    return h('label', {}, `${name} `, h('select', { name, onchange }, ['', ...values].map((value) => h('option', { value, selected: value === this.options[name] }, value || 'default'))), ' ');
  }

  /** @param {import('./waterfall.js').Timeline} timeline */
  buildTimeline(timeline) {
    // A replica that never replies takes a thousand times as long as the request, which would then be too small to see.
    const [end, nearEnd] = [findEnd(timeline), Math.max(1, 2 * timeline.microseconds)];
    const toggleLateWork = () => {
      this.showsLateWork = !this.showsLateWork;
      this.state.draw();
    };
    const hasFailed = timeline.error && timeline.error !== 'not_found';
    const others = timeline.nodes.filter((n) => n.round_trip_microseconds > 0).sort(compareNames);
    return [
      h('div', { class: 'head' },
        h('p', { class: 'line', id: 'trace-outcome' }, statusIcon(hasFailed ? 'bad' : 'ok'), h('span', {},
          h('strong', {}, `${timeline.command.split(' ')[0]} ${describeQuorum(timeline)}: ${timeline.error ?? `status ${timeline.status}`} after ${formatTime(timeline.microseconds)}.`),
          timeline.waited_for && ` It waited longest for ${describeWait(timeline)}.`,
          !timeline.complete && h('span', { class: 'muted' }, ' Some of its work is still running …'))),
        end > nearEnd && h('button', { 'data-op': 'zoom', onclick: toggleLateWork }, this.showsLateWork ? 'Zoom in on the request' : 'Show the whole time')),
      hasFailed && h('p', { class: 'notice bad' }, this.failure),
      h('div', {}, buildWaterfall(timeline, this.showsLateWork ? end : Math.min(end, nearEnd)),
        h('p', { class: 'muted note' },
          others.length > 0 && `Usual round trips from ${timeline.node}: ${others.map((n) => `${n.name}${n.zone ? ` (${n.zone})` : ''} ${formatTime(n.round_trip_microseconds)}`).join(', ')}. `,
          timeline.dropped_events && `The trace had no room for ${plural(timeline.dropped_events, 'more event')}. `,
          'Trace ', h('code', {}, timeline.id))),
    ];
  }

  /** @param {number} n the key's replication factor */
  view(n) {
    const quorums = [...Array.from({ length: n - 1 }, (_, i) => String(i + 1)), 'all'];
    return h('section', { class: 'card stack', id: 'trace', 'data-key': this.path },
      h('h2', {}, 'Trace', h('small', {}, `send a request through ${this.state.nodes.node}, and see each of its steps`)),
      h('div', { class: 'controls' },
        h('span', {}, this.buildOption('r', quorums), buildActionButton({ 'data-op': 'trace-read', disabled: this.isWaiting }, 'Trace a read', () => this.traceRead())),
        h('span', {}, this.buildOption('w', quorums), buildActionButton({ 'data-op': 'trace-write' }, 'Trace a write …', () => this.startWrite())),
        this.buildOption('sloppy', ['true', 'false']),
        this.isWaiting && h('span', { class: 'muted' }, 'Waiting for the response …')),
      this.editor?.view('New value. This is a real write, which replaces the key’s value.', h('button', { type: 'button', onclick: () => this.closeEditor() }, 'Cancel')),
      this.timeline && this.buildTimeline(this.timeline));
  }
}

/** @type {TraceCard | undefined} */
let card;

/** @type {(state: State, path: string, n: number) => HTMLElement} */
export function buildTraceCard(state, path, n) {
  if (card?.path !== path) card = new TraceCard(state, path);
  return card.view(n);
}
