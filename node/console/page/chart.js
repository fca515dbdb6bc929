// Time series line charts in SVG. The page sets the width of each chart, and the cursor time that its charts share.
import { clock, h, svg } from './dom.js';

const margin = { left: 52, right: 10, top: 8, bottom: 22 };
const height = 170;

// chartWidth returns the width of one chart in a row with the given number of columns.
export function chartWidth(columns) {
  const main = document.getElementById('main');
  const style = getComputedStyle(main);
  const [gap, frame] = [16, 36]; // in pixels; must match style.css
  const available = main.clientWidth - parseFloat(style.paddingLeft) - parseFloat(style.paddingRight);
  return Math.max(240, Math.floor((available - (columns - 1) * gap) / columns - frame));
}

// yAxis returns a function that maps values to pixels, and the values to label. A linear axis starts at 0, and a
// logarithmic axis has a label at each power of ten. If integer is true, all labels are whole numbers.
function yAxis(values, log, integer) {
  const maxValue = Math.max(...values, log ? 1e-3 : 0);
  const available = height - margin.top - margin.bottom;
  if (log) {
    const low = Math.floor(Math.log10(Math.min(...values, 1e-3)));
    const high = Math.max(low + 1, Math.ceil(Math.log10(maxValue)));
    return {
      y: (v) => margin.top + available * (1 - (Math.log10(v) - low) / (high - low)),
      ticks: Array.from({ length: high - low + 1 }, (_, i) => 10 ** (low + i)),
    };
  }
  const rough = Math.max(maxValue, integer ? 3 : 1) / 3;
  const unit = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].map((n) => n * unit).find((n) => n >= rough);
  const top = step * Math.max(1, Math.ceil(maxValue / step));
  return { y: (v) => margin.top + available * (1 - v / top), ticks: Array.from({ length: Math.round(top / step) + 1 }, (_, i) => i * step) };
}

function timeTicks(from, to, width) {
  const step = [60, 120, 300, 600, 900, 1800].find((s) => ((to - from) / s) * 70 < width) ?? 3600;
  const all = [];
  for (let t = Math.ceil(from / step) * step; t <= to; t += step) all.push(t);
  return all;
}

// linePath returns the SVG path of a line. It leaves a gap at each null value.
function linePath(points, x, y) {
  let pen = 'M';
  let d = '';
  for (const [t, v] of points) {
    if (v === null) {
      pen = 'M';
      continue;
    }
    d += `${pen}${x(t).toFixed(1)} ${y(v).toFixed(1)}`;
    if (pen === 'M') d += 'm-2 0h4m-2 0'; // a sample without neighbors would otherwise be invisible
    pen = 'L';
  }
  return d;
}

const nearestPoint = (points, time) => points.reduce((best, p) => (Math.abs(p[0] - time) < Math.abs(best[0] - time) ? p : best), points[0]);

// chart draws lines of the form { name, points: [[time, value or null]] }. The legend shows their values at the time
// cursor, or their latest values if cursor is null. onCursor is called when the user moves the cursor.
export function chart({ title, lines, from, to, width, format, log = false, integer = false, cursor, onCursor }) {
  const values = lines.flatMap((l) => l.points.map((p) => p[1])).filter((v) => v !== null && (!log || v > 0));
  const { y, ticks } = yAxis(values, log, integer);
  const x = (t) => margin.left + ((t - from) / (to - from)) * (width - margin.left - margin.right);
  const times = lines[0].points.map((p) => p[0]);
  const cursorTime = cursor === null || times.length === 0 ? times.at(-1) : nearestPoint(lines[0].points, cursor)[0];
  const onPointerMove = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    onCursor(from + ((event.clientX - box.left - margin.left) / (width - margin.left - margin.right)) * (to - from));
  };
  const step = (event) => {
    const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!by) return;
    event.preventDefault();
    onCursor(times[Math.min(times.length - 1, Math.max(0, times.indexOf(cursorTime) + by))] ?? null);
  };
  return h('figure', { class: 'card chart' },
    h('figcaption', {}, h('h2', {}, title), h('span', { class: 'keys' }, lines.map((l, i) => {
      const value = cursorTime === undefined ? null : nearestPoint(l.points, cursorTime)[1];
      return h('span', { class: `key line${i}` }, svg('svg', { viewBox: '0 0 14 4', 'aria-hidden': 'true' }, svg('path', { d: 'M0 2H14' })),
        `${l.name} `, h('b', {}, value === null ? '–' : format(value)));
    })), h('span', { class: 'muted moment' }, cursorTime === undefined ? 'no data' : clock(cursorTime))),
    svg('svg', { width, height, tabindex: 0, role: 'img', 'aria-label': `${title}. Use the arrow keys to move between samples.`, onpointermove: onPointerMove, onpointerleave: () => onCursor(null), onkeydown: step },
      ticks.map((v) => [
        svg('path', { class: 'grid', d: `M${margin.left} ${y(v).toFixed(1)}H${width - margin.right}` }),
        svg('text', { x: margin.left - 8, y: (y(v) + 4).toFixed(1), 'text-anchor': 'end' }, format(v)),
      ]),
      timeTicks(from, to, width).map((t) => svg('text', { x: Math.min(x(t), width - 16).toFixed(1), y: height - 4, 'text-anchor': 'middle' }, clock(t).slice(0, 5))),
      cursor !== null && cursorTime !== undefined && svg('path', { class: 'moment', d: `M${x(cursorTime).toFixed(1)} ${margin.top}V${height - margin.bottom}` }),
      lines.map((l, i) => svg('path', { class: `line line${i}`, d: linePath(l.points, x, y) }))));
}
