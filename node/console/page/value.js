// Decoding of stored values, which may contain arbitrary bytes.

export function decodeBase64(base64) {
  return Uint8Array.fromBase64?.(base64) ?? Uint8Array.from(atob(base64), (c) => c.charCodeAt(0));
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

// textOf decodes bytes as UTF-8. It returns null if they are invalid or contain control characters.
export function textOf(data) {
  try {
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(data);
    return /[\u0000-\u0008\u000e-\u001f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

// sliceCharacters is like subarray, but moves each bound back to the start of a UTF-8 character.
export function sliceCharacters(data, start, end) {
  const align = (at) => [at, at - 1, at - 2, at - 3].find((i) => i <= 0 || (data[i] & 0xc0) !== 0x80) ?? at;
  return data.subarray(align(start), align(end));
}

// countEqualBytes returns how many bytes a and b share, from their start, or from their end if step is -1.
export function countEqualBytes(a, b, step = 1) {
  const [i, j] = step > 0 ? [0, 0] : [a.length - 1, b.length - 1];
  const shorter = Math.min(a.length, b.length);
  let n = 0;
  while (n < shorter && a[i + step * n] === b[j + step * n]) n++;
  return n;
}

export const equalBytes = (a, b) => a.length === b.length && countEqualBytes(a, b) === a.length;
