// @ts-check
// The card for nodes that have lost their disk, and are copying their records in bulk.
import { count, duration, h, plural } from './dom.js';

/** @typedef {{ copied: number, left: number, seconds_left: number }} Rebuild */

/** @type {(name: string, rebuild: Rebuild) => HTMLElement} */
function buildProgress(name, { copied, left, seconds_left: seconds }) {
  const progress = left === 0 ? `${plural(copied, 'record')}, and is adding them to its store`
    : `${count(copied)} of about ${plural(copied + left, 'record')}${seconds > 0 ? `, about ${duration(seconds)} left` : ''}`;
  return h('div', {}, h('p', {}, `${name} has copied ${progress}.`),
    h('progress', { 'aria-label': `Records copied by ${name}`, ...(left > 0 && { max: copied + left, value: copied }) }));
}

/** @param {{ nodes: { name: string, repairs?: { standing: { rebuild?: Rebuild } } }[] }} nodes */
export function buildRebuildCard({ nodes }) {
  const rows = nodes.flatMap(({ name, repairs }) => (repairs?.standing.rebuild ? [buildProgress(name, repairs.standing.rebuild)] : []));
  return rows.length > 0 && h('section', { class: 'card', id: 'rebuild' }, h('h2', {}, 'Rebuild'), rows);
}
