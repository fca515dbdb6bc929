// Decoding and display of stored values, which may contain arbitrary bytes.
import { bytes, h } from './dom.js';
import { printable } from './names.js';

export function decodeBase64(base64) {
  return Uint8Array.from(atob(base64), (c) => c.charCodeAt(0));
}

// bytesOf decodes the JSON form of a name or value: a string, or { base64 } if the data is not valid UTF-8.
export const bytesOf = (json) => (typeof json === 'string' ? new TextEncoder().encode(json) : decodeBase64(json.base64));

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

// textOf decodes bytes as UTF-8. It returns null if they are invalid or contain control characters. If the data was
// cut, it may end in the middle of a character.
export function textOf(data, cut = false) {
  try {
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(data, { stream: cut });
    return /[\u0000-\u0008\u000e-\u001f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

// preview shows up to maxBytes of a value. It shows fewer of a binary value, whose bytes take four characters each.
export function preview(data, maxBytes = 2000) {
  if (data.length === 0) return h('span', { class: 'muted' }, 'empty');
  const text = textOf(data.subarray(0, maxBytes), data.length > maxBytes);
  const shown = text === null ? Math.floor(maxBytes / 8) : maxBytes;
  const notes = [text === null && 'binary', data.length > shown && `the first ${bytes(shown)} of ${bytes(data.length)}`].filter(Boolean);
  return [h('pre', {}, text ?? printable(data.subarray(0, shown)), data.length > shown && ' …'), notes.length > 0 && h('small', { class: 'muted' }, notes.join(', '))];
}
