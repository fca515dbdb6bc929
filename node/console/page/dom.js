// A minimal rendering layer. A page is a function that builds fresh elements from the current state, and morph
// patches the document to match them. Focus, selection and open elements therefore survive each update.

const handlers = ['onclick', 'oninput', 'onchange', 'onsubmit', 'onkeydown', 'onpointermove', 'onpointerleave'];

function build(element, props, children) {
  for (const [name, value] of Object.entries(props ?? {})) {
    if (name.startsWith('on')) element[name] = value;
    else if (value === true) element.setAttribute(name, '');
    else if (value !== undefined && value !== null && value !== false) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((c) => c !== null && c !== undefined && c !== false));
  return element;
}

export const h = (tag, props, ...children) => build(document.createElement(tag), props, children);

export const svg = (tag, props, ...children) => build(document.createElementNS('http://www.w3.org/2000/svg', tag), props, children);

// morph patches the node old, which is in the document, to match the node fresh. It leaves elements with the
// attribute data-keep unchanged, because the user may be typing in them.
export function morph(old, fresh) {
  if (old.nodeType !== fresh.nodeType || old.nodeName !== fresh.nodeName || old.dataset?.key !== fresh.dataset?.key) {
    old.replaceWith(fresh);
    return;
  }
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const name of handlers) if (old[name] !== fresh[name]) old[name] = fresh[name];
  if (old.hasAttribute('data-keep')) return;
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name) && name !== 'open') old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  morphChildren(old, [...fresh.childNodes]);
}

export function morphChildren(parent, fresh) {
  const old = [...parent.childNodes];
  fresh.forEach((child, i) => (i < old.length ? morph(old[i], child) : parent.append(child)));
  old.slice(fresh.length).forEach((child) => child.remove());
}

// The rest of this file formats numbers and times for display.

const integerFormat = new Intl.NumberFormat('en');

export const count = (n) => integerFormat.format(Math.round(n));

export const plural = (n, one, many = one + 's') => `${count(n)} ${n === 1 ? one : many}`;

export function rate(n) {
  if (n >= 100 || n === 0) return count(n);
  return n >= 10 ? n.toFixed(0) : n.toFixed(1);
}

export function bytes(n) {
  const units = ['B', 'kB', 'MB', 'GB', 'TB'];
  let i = 0;
  for (; n >= 1000 && i < units.length - 1; i++) n /= 1000;
  return `${i > 0 && n < 10 ? n.toFixed(1) : Math.round(n)} ${units[i]}`;
}

// duration formats a number of seconds, rounded to a single unit.
export function duration(seconds) {
  for (const [size, unit] of [[86400, 'd'], [3600, 'h'], [60, 'min']]) {
    if (seconds >= 1.5 * size) return `${Math.round(seconds / size)} ${unit}`;
  }
  return `${Math.max(0, Math.round(seconds))} s`;
}

export function latency(seconds) {
  if (!Number.isFinite(seconds)) return '–';
  const ms = 1000 * seconds;
  if (ms >= 1000) return `${(ms / 1000).toFixed(1)} s`;
  return ms >= 10 ? `${ms.toFixed(0)} ms` : `${ms.toFixed(1)} ms`;
}

export const clock = (unix) => new Date(1000 * unix).toLocaleTimeString('en-GB');

export const ago = (time) => `${duration((Date.now() - new Date(time)) / 1000)} ago`;
