// @ts-check
// Formatting of JSON text. It only moves tokens, because JSON.parse would round large numbers and drop repeated names.

const token = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\]]|[^\s{}[\]",:]+/g;

// Larger or deeper documents are left as they are, so that formatting cannot freeze the tab.
const maxLength = 500_000;
const maxDepth = 40;

/** @param {string} contentType */
export const isJSONType = (contentType) => /^[^;]*[/+]json\s*(;|$)/i.test(contentType);

/**
 * findSyntaxError returns the reason why text is not JSON, or '' if it is.
 * @param {string} text
 */
export function findSyntaxError(text) {
  try {
    JSON.parse(text);
    return '';
  } catch (error) {
    return /** @type {Error} */ (error).message;
  }
}

/**
 * formatJSON indents a JSON object or array, or puts it on one line if compact is set. With sorted, it orders the fields of
 * objects by name. It returns null for any other text.
 * @param {string} text
 * @returns {string | null}
 */
export function formatJSON(text, { compact = false, sorted = false } = {}) {
  if ((text.length > maxLength && !compact) || !/^\s*[{[]/.test(text) || findSyntaxError(text)) return null;
  const tokens = text.match(token) ?? [];
  let at = 0;
  /** @param {number} depth */
  const breakLine = (depth) => (compact ? '' : `\n${'  '.repeat(depth)}`);
  /** @type {(depth: number) => string | null} */
  const formatValue = (depth) => {
    const first = tokens[at++];
    if (first !== '{' && first !== '[') return first;
    if (depth === maxDepth) return null;
    const items = [];
    while (tokens[at] !== '}' && tokens[at] !== ']') {
      const name = first === '{' ? tokens[at++] + (compact ? ':' : ': ') : '';
      const value = formatValue(depth + 1);
      if (value === null) return null;
      items.push(breakLine(depth + 1) + name + value);
    }
    if (sorted && first === '{') items.sort();
    return first + items.join(',') + (items.length > 0 ? breakLine(depth) : '') + tokens[at++];
  };
  return formatValue(0);
}
