// Detects what a proxy between the client and a node does to requests.

/**
 * Paths that lead to no route, unless a proxy resolves dot segments or merges slashes. nginx does both, even to percent-encoded
 * paths, if its proxy_pass has a path.
 */
export const PATH_PROBES = ["/x%2F..%2Flivez", "/%2Flivez"];

/** Reports whether such a proxy would turn the path into that of another key. */
export function isFragilePath(path: string): boolean {
  return /\/\/|\/\.\.?(\/|$)/.test(path.replaceAll("%2F", "/"));
}

/**
 * Reports whether a proxy refuses bodies of this size. Its status 413 lacks CORS headers, so a browser reports only a network error.
 * The evidence is that a large request gets a response which the page may not read, while small ones get readable responses.
 */
export async function detectSizeLimit(send: (init: RequestInit) => Promise<Response>, size: number): Promise<boolean> {
  const responds = (init: RequestInit) => send(init).then((response) => response.arrayBuffer()).then(() => true, () => false);
  const small = { method: "POST", body: new Uint8Array(1) };
  const large = { method: "POST", body: new Uint8Array(size) };
  return (await responds(small)) && !(await responds(large)) && (await responds({ ...large, mode: "no-cors" })) && responds(small);
}
