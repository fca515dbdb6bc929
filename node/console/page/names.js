// Conversions between the forms of a key's name, which may contain any bytes: percent-encoded in URLs, with \xNN
// escapes on the page and in input fields, and quoted in shell commands.

const encoder = new TextEncoder();
const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

const hex = (byte) => byte.toString(16).toUpperCase().padStart(2, '0');

// percentEncode returns bytes in a form that is safe in every part of a URL.
export const percentEncode = (data) => Array.from(data, (b) => (/[\w.~-]/.test(String.fromCharCode(b)) ? String.fromCharCode(b) : `%${hex(b)}`)).join('');

// decodeEscapes encodes text as UTF-8, except that each match of escape stands for the byte whose hex digits it captures.
const decodeEscapes = (text, escape) => Uint8Array.from(text.split(escape).flatMap((part, i) => (i % 2 ? parseInt(part, 16) : [...encoder.encode(part)])));

export const percentDecode = (text) => decodeEscapes(text, /%([0-9a-f]{2})/i);

// parseTyped is the inverse of printable.
export const parseTyped = (text) => decodeEscapes(text, /\\x([0-9a-fA-F]{2})/);

const escapeBytes = (data) => Array.from(data, (b) => `\\x${hex(b)}`).join('');

// printable returns bytes as one line of text. It writes invalid UTF-8 and control characters as \xNN, so that a name
// cannot hide a part of itself or reverse the text around it. It does the same with spaces at either end, and unusual spaces.
export function printable(data) {
  const escape = (text) => text.replace(/^ | $|(?! )[\p{C}\p{Z}]|\\(?=x[0-9a-fA-F]{2})/gu, (c) => escapeBytes(encoder.encode(c)));
  try {
    return escape(decoder.decode(data));
  } catch {
    return Array.from(data, (b, i) => (b < 32 || b > 126 || b === 92 || (b === 32 && (i === 0 || i === data.length - 1)) ? escapeBytes([b]) : String.fromCharCode(b))).join('');
  }
}

// decodeName returns a percent-encoded name in the form that a user would type.
export const decodeName = (name) => printable(percentDecode(name));

// decodeKeyPath is like decodeName for "bucket/key".
export const decodeKeyPath = (path) => path.split(/\/(.*)/s, 2).map(decodeName).join('/');

// shortenName omits the middle of a long name, for a list. Similar keys usually differ at one of their ends.
export const shortenName = (text) => text.replace(/^(.{80}).{10,}(.{40})$/su, '$1 … $2');

// splitPath splits "bucket/name" from the page's address. Anyone can write such an address, so both parts are encoded
// again before they become part of a request.
export function splitPath(path) {
  const [bucket, ...rest] = path.split('/');
  return [bucket, rest.join('/')].map((part) => percentEncode(percentDecode(part)));
}

// checkAddressable throws an error for the two names that a browser removes from the path of a request, even if encoded.
export function checkAddressable(name) {
  if (name === '.' || name === '..') throw new Error(`A browser cannot request the name “${name}”. Use the starling command instead.`);
}

// shellQuote quotes a percent-encoded word for a shell, if necessary.
export function shellQuote(encoded) {
  const data = percentDecode(encoded);
  const text = printable(data);
  if (/^[\w./:@+,-][\w./:@+,~-]*$/.test(text)) return text;
  if (!/[\\']/.test(text)) return `'${text}'`;
  return `$'${Array.from(data, (b) => (/[\w./:-]/.test(String.fromCharCode(b)) ? String.fromCharCode(b) : `\\${b.toString(8).padStart(3, '0')}`)).join('')}'`;
}
