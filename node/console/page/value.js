// Decoding and display of stored values, which may contain arbitrary bytes.
import { bytes, h } from './dom.js';

export function decodeBase64(base64) {
  return Uint8Array.from(atob(base64), (c) => c.charCodeAt(0));
}

// parseParts splits the multipart body of a 300 response into its values. As everywhere in the Fetch API, each character
// of a header value is one byte, so a request can send the header back unchanged.
export function parseParts(body) {
  let at = 0;
  const readLine = () => {
    const end = body.indexOf(10, at);
    if (end < 0) throw new Error('the response with the siblings is incomplete');
    const line = String.fromCharCode(...body.subarray(at, end - 1));
    at = end + 1;
    return line;
  };
  const parts = [];
  while (!readLine().endsWith('--')) { // each part starts with a boundary line, and the last boundary ends in "--"
    const headers = new Headers();
    for (let line = readLine(); line !== ''; line = readLine()) {
      const colon = line.indexOf(':');
      headers.append(line.slice(0, colon), line.slice(colon + 1));
    }
    const length = Number(headers.get('Content-Length'));
    parts.push({ headers, data: body.subarray(at, at + length) });
    at += length + 2;
  }
  return parts;
}

// textOf decodes bytes as UTF-8. It returns null if they are invalid or contain control characters.
export function textOf(data) {
  try {
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(data);
    return /[\u0000-\u0008\u000e-\u001f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

const maxPreview = 2000; // maximum number of characters in a preview

export function preview(data) {
  const text = textOf(data);
  if (text === null) return h('span', { class: 'muted' }, `${bytes(data.length)} of binary data`);
  if (text === '') return h('span', { class: 'muted' }, 'empty');
  return h('pre', {}, text.slice(0, maxPreview), text.length > maxPreview && ' …');
}
