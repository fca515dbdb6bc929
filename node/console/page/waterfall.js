// @ts-check
// Draws the timeline of a request as a waterfall, with a row for each event. All times are in microseconds.
import { h, latency, svg } from './dom.js';

/**
 * @typedef {{
 *   id: number, parent?: number, kind: string, node: string, peer?: string, start_microseconds: number, microseconds: number,
 *   text: string, error?: string, late?: boolean, pending?: boolean,
 * }} TraceEvent
 * @typedef {{
 *   quorum?: { n: number, r?: string, w?: string }, waited_for?: { stage: string, node: string, via?: string, microseconds: number },
 * }} Summary
 * @typedef {Summary & {
 *   id: string, node: string, command: string, microseconds: number, status: number, error?: string, complete: boolean,
 *   events: TraceEvent[], dropped_events?: number, nodes: { name: string, zone?: string, round_trip_microseconds: number }[],
 * }} Timeline
 */

/** @param {number} time */
export const formatTime = (time) => (time < 1000 ? `${(time / 1000).toFixed(2)} ms` : latency(time / 1e6));

/** @param {Summary} summary */
export const describeQuorum = ({ quorum }) => Object.entries(quorum ?? {}).map(([name, value]) => `${name}=${value}`).join(' ');

/** @type {Record<string, string>} */
const stages = {
  disk: 'the disk of', admission: 'admission on', key_queue: 'the key’s queue on', connection: 'a connection to', upload: 'the upload to', forward: 'coordinator',
};

/** @param {Summary} summary */
export function describeWait({ waited_for: wait }) {
  return wait ? `${stages[wait.stage] ?? wait.stage} ${wait.node}${wait.via ? ` via ${wait.via}` : ''} (${formatTime(wait.microseconds)})` : '';
}

/** @param {Timeline} timeline */
export const findEnd = (timeline) => Math.max(1, timeline.microseconds, ...timeline.events.map((e) => e.start_microseconds + e.microseconds));

/**
 * nestEvents puts the work of other nodes directly below the call that caused it.
 * @param {TraceEvent[]} events
 */
function nestEvents(events) {
  const ids = new Set(events.map((e) => e.id));
  /** @type {(event: TraceEvent, depth: number) => { event: TraceEvent, depth: number }[]} */
  const expand = (event, depth) => [{ event, depth }, ...events.filter((e) => e.parent === event.id).flatMap((e) => expand(e, depth + 1))];
  return events.filter((e) => !ids.has(e.parent ?? 0)).flatMap((e) => expand(e, 0));
}

/** @type {Record<string, string>} */
const colors = {
  read: 'call', write: 'call', call: 'call', forward: 'call', sync: 'disk', quorum: 'quorum',
  hedge: 'repair', fallback: 'repair', stale: 'repair', hint: 'repair', repair: 'repair',
};

const legend = { call: 'request to a replica', disk: 'disk', quorum: 'quorum', repair: 'hedge, hint or repair', failed: 'failed', other: 'waiting, or other' };

/** @type {(event: TraceEvent, responseTime: number, axisEnd: number) => SVGElement} */
function drawBar(event, responseTime, axisEnd) {
  const end = event.start_microseconds + event.microseconds;
  const [from, to, response] = [event.start_microseconds, end, responseTime].map((time) => 100 * Math.min(time / axisEnd, 1));
  return svg('svg', { class: `bar ${event.error ? 'failed' : colors[event.kind] ?? 'other'}`, 'aria-hidden': 'true' },
    svg('line', { x1: `${response}%`, x2: `${response}%`, y1: 0, y2: '100%' }),
    event.start_microseconds <= axisEnd && (event.microseconds > 0
      ? svg('rect', { x: `${from}%`, y: 8, width: `${Math.max(to - from, 0.5)}%`, height: 12, rx: 2, class: event.pending && 'pending' })
      : svg('circle', { cx: `${from}%`, cy: 14, r: 4.5 })),
    end > axisEnd && svg('text', { x: '100%', dx: 2, y: 18 }, '»'));
}

/**
 * buildWaterfall cuts off the bars that last beyond axisEnd.
 * @type {(timeline: Timeline, axisEnd: number) => HTMLElement[]}
 */
export function buildWaterfall(timeline, axisEnd) {
  return [
    h('table', { class: 'waterfall' },
      h('thead', {}, h('tr', {}, ['Node', 'Event', 'Start', 'Duration'].map((head) => h('th', { scope: 'col' }, head)),
        h('td', {}, h('div', { class: 'axis' }, ['0', formatTime(axisEnd / 2), formatTime(axisEnd)].map((tick) => h('span', {}, tick)))))),
      h('tbody', {}, nestEvents(timeline.events).map(({ event, depth }) => h('tr', { 'data-kind': event.kind, 'data-peer': event.peer },
        h('th', { scope: 'row' }, event.node),
        h('td', { class: `name depth${Math.min(depth, 2)}` }, event.text, event.error && h('span', { class: 'hint' }, `: ${event.error}`), event.pending && h('span', { class: 'muted' }, ' (not finished)')),
        h('td', { class: 'muted' }, formatTime(event.start_microseconds)),
        h('td', {}, event.microseconds > 0 && formatTime(event.microseconds)),
        h('td', {}, drawBar(event, timeline.microseconds, axisEnd)))))),
    h('p', { class: 'keys muted note' },
      Object.entries(legend).map(([color, text]) => h('span', {}, svg('svg', { class: `bar ${color}`, width: 15, height: 10 }, svg('rect', { width: 10, height: 10, rx: 2 })), text)),
      h('span', {}, 'The dashed line is the response.')),
  ];
}
